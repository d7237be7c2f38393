#!/usr/bin/env bash
# Installs the drivers' libraries into FOLDER, for use by PYTHONPATH. The environment of PYTHON is not changed.
#
#   tests/programs/install.sh PYTHON FOLDER [LIST...]      default: every list
#
#   FOLDER/libraries/site-packages   libraries.txt
#   FOLDER/vision/site-packages      vision.txt
#   FOLDER/science/site-packages     science.txt
#   FOLDER/deepspeed/site-packages   deepspeed.txt
#   FOLDER/trackers/site-packages    trackers.txt
#
# The name site-packages matters: dill pickles a module from any other folder by value, which fails for pyarrow.
set -euo pipefail
python=$1
folder=$2
lists=("${@:3}")
[ $# -gt 2 ] || mapfile -t lists < <(basename -s .txt "$(dirname "${BASH_SOURCE[0]}")"/*.txt)
for list in "${lists[@]}"; do
    echo "make test-programs: installing $list.txt into $folder/$list"
    rm -rf "${folder:?}/$list"
    mkdir -p "$folder/$list"
    "$python" -m pip --disable-pip-version-check install --no-deps --no-compile --target "$folder/$list/site-packages" \
        -r "$(dirname "${BASH_SOURCE[0]}")/$list.txt" >"$folder/$list/setup.log" 2>&1 ||
        { tail -n 30 "$folder/$list/setup.log" >&2; exit 2; }
    # PyPI's torchaudio links its optional C++ operators to CUDA, and cannot be imported beside a CPU torch with them.
    rm -f "$folder/$list"/site-packages/torchaudio/lib/*.so
done
