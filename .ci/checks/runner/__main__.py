"""Usage: .ci/tool runner gate|full [ARGUMENT...]. That is what `.ci/run` and `.ci/full` do."""

import sys

from .check import Tier
from .command_line import main

main(Tier[sys.argv.pop(1).upper()])
