"""The Python side of `mesh verify`. docs/internals/attach.md describes how its runs are made and compared."""

# A script is being verified if this variable is set. It names the folder of the verification.
FOLDER_VARIABLE = "GRADMESH_VERIFY"
# This name exists in that folder if the script has been ended before its second stage.
LATER_STAGES = "later-stages"
