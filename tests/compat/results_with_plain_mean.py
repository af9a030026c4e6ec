"""Runs a check of 0.5.0's results with that release's mean replica: `python -m ... SCRIPT [CASE ...]`.

Shares now weight the mean replica. In the case `local_sgd_shares`, that corrects `aggregate_accuracy`,
`validation_accuracy_aggregate` and `consensus_distance`. Without the weights, every figure must be as
it was. tests/runner/test_pairs.py checks the weighted mean.
"""

import runpy
import sys
from pathlib import Path
from unittest import mock

if __name__ == "__main__":
    del sys.argv[0]
    sys.path.insert(0, str(Path(sys.argv[0]).parent))
    main = runpy.run_path(sys.argv[0])["main"]
    with mock.patch("gossip_jax.runner.trainer.setup.Setup.mean_weights", return_value=None):
        sys.exit(main())
