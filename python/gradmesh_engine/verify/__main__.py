"""Usage: python -m gradmesh_engine.verify FOLDER KILL_AFTER complete|incomplete. It writes report.json into the folder."""

import json
import sys
from pathlib import Path

from .compare import report

_folder = Path(sys.argv[1])
(_folder / "report.json").write_text(json.dumps(report(_folder, int(sys.argv[2]), sys.argv[3] == "complete")))
