# `make site` builds the site in build/site. docs/site_pages.py adds README.md as index.md, CONTRIBUTING.md, examples/,
# and every other file outside docs/ that a page links to.
site_name: hpcps
site_description: A parameter server for PyTorch on MPI, for clusters with unequal workers
site_dir: build/site
strict: true
use_directory_urls: false # so that links also work without a web server
hooks: [docs/site_pages.py]
watch: [README.md, CHANGELOG.md, CONTRIBUTING.md]
exclude_docs: |
  *.py
  *.in
  *.xz
  __pycache__/

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # web fonts would be fetched from Google
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]
extra_css: [site.css]
plugins:
  - search:
      # also at dots, so that max_batch_size finds partition.max_batch_size
      separator: '[\s\-.,:=()\[\]"/]+'

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # the same anchors as on GitHub
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }

nav:
  - Home: index.md
  - Tutorial: tutorial.md
  - Set-up:
      - how-to/install.md
      - how-to/configure.md
      - how-to/troubleshooting.md
  - Existing scripts:
      - how-to/ddp.md
      - how-to/compare.md
      - how-to/accumulation.md
      - how-to/not-balanced.md
      - how-to/supported-programs.md
  - Native scripts:
      - how-to/training.md
      - how-to/data.md
      - how-to/evaluate.md
      - how-to/micro-batches.md
      - how-to/mixed-precision.md
      - how-to/checkpoints.md
  - Recommenders:
      - how-to/embeddings.md
      - how-to/files.md
      - how-to/table-optimizers.md
      - how-to/daily.md
  - Clusters:
      - how-to/slurm.md
      - how-to/containers.md
      - how-to/mixed-cluster.md
      - how-to/failures.md
      - how-to/monitoring.md
      - how-to/plan.md
      - how-to/compression.md
      - how-to/local-steps.md
  - Concepts:
      - concepts/architecture.md
      - concepts/balancing.md
      - concepts/modes.md
      - concepts/exchange.md
      - concepts/gpu.md
      - concepts/mpi.md
  - Reference:
      - reference/limits.md
      - reference/glossary.md
      - API: reference/api.md
      - reference/commands.md
      - reference/settings.md
      - reference/formats.md
      - reference/file-values.md
      - reference/patches.md
      - Examples: examples.md
      - performance.md
      - CHANGELOG.md
      - CONTRIBUTING.md
