"""The Python side of `mesh verify`.

The command (cli/verify/) runs three ordinary jobs on an embedded node: the reference, the run with the kill, and its resumption.
`--original` adds a fourth. observer.py records each step and kills its own process as planned, compare.py finds the first record that
differs, and causes.py explains it. port.py and original.py watch both scripts through PyTorch's global hooks, and continue each update of
the original with the port's gradients. draws.py gives both the same random numbers, and chance.py knows where it cannot. course.py and
printed.py compare the rest of the two trainings.
"""

# A script is being verified if this variable is set. It names the folder of the verification.
FOLDER_VARIABLE = "GRADMESH_VERIFY"
# This name exists in that folder if the script has been ended before its second stage.
LATER_STAGES = "later-stages"
