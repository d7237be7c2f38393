"""A job raises its limit of open files, or is refused at start with the number that it needs."""

import pytest
from launching import mpirun_words

SCRIPT = """
import resource, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (100, int(sys.argv[1])))
import hpcps.torch as ht
with ht.init():
    print(f"limit {resource.getrlimit(resource.RLIMIT_NOFILE)[0]}")
"""


@pytest.mark.slow
def test_a_low_hard_limit_is_refused_and_the_named_one_suffices(run_mpi):
    def run(hard):
        return run_mpi.finish(*run_mpi.start(mpirun_words(3, run_mpi.script(SCRIPT), str(hard))))

    refused = run(120)
    assert refused.rc != 0 and "may open 120 files, need 155" in refused.output, refused.output
    assert "Traceback" not in refused.output
    job = run(155)
    assert job.rc == 0 and job.output.count("limit 155") == 2, job.output
