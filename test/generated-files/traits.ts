// What programs do with files. The code sees `base`, which is the script's own folder, `out`, which is the folder of this run, and `RUN`.

export interface Trait {
  /** Every trainer runs this above the loops. */
  top?: string
  /** This and `epoch` may be put under `if job.is_main`. */
  step?: string
  epoch?: string
  /** Every trainer runs this after the second step, if several have taken that. */
  together?: string
  end?: string
  /** The files that the user may have in `base` before the first job. */
  earlier?: Record<string, string>
}

/** The variables of the user's shell. A job passes only the first. */
export const VARIABLES = { RATE: '0.05', ONLY_IN_SHELL: '1' }

export type Choose = <T>(...choices: T[]) => T

/** Where `base` is. `folder` is its real parent, relative to the project, and NAME is the script's name. */
export const PLACES: Record<string, { folder: string; code: string; isIgnored?: boolean; isLinked?: boolean }> = {
  tracked: { folder: '.', code: 'Path(NAME)' },
  'beside-script': { folder: '.', code: 'Path(__file__).resolve().parent / NAME' },
  argument: { folder: '.', code: 'Path(ARGUMENT)' },
  ignored: { folder: '.', code: 'Path(NAME)', isIgnored: true },
  'in-runs': { folder: 'runs', code: 'Path("runs", NAME)', isIgnored: true },
  linked: { folder: 'store', code: 'Path(NAME)', isLinked: true },
  'linked-outside': { folder: '../disk', code: 'Path(NAME)', isLinked: true },
  'outside-argument': { folder: '../models', code: 'Path(ARGUMENT)' },
  'outside-home': { folder: '..', code: 'Path.home() / NAME' },
  'outside-relative': { folder: '..', code: 'Path("..", NAME)' }
}

/** Matches the part of a folder's name that differs between two runs of plain Python. */
export const VARYING = /\d{4}-\d\d-\d\d(_\d\d-\d\d-\d\d)?|\d\d-\d\d-\d\d|(?<=-)[0-9a-f]{10,}|(?<=-tmp)\w{8}/g

/** How a script makes `out`. */
export const FOLDERS: Record<string, (choose: Choose, word: string) => Trait> = {
  fixed: () => ({ top: 'out = base' }),
  'must-be-new': (_, word) => ({ top: `out = base / f"${word}-{RUN}"\nout.mkdir()` }),
  cleared: (choose, word) => ({
    top: `out = base / "${word}"\n${choose(
      'shutil.rmtree(out, ignore_errors=True)\nout.mkdir()',
      'subprocess.run(["rm", "-rf", out], check=True)\nout.mkdir()',
      'out.mkdir(exist_ok=True)\nfor old in out.iterdir():\n    shutil.rmtree(old) if old.is_dir() else old.unlink()'
    )}`,
    earlier: { [`${word}/stale.txt`]: 'stale\n', [`${word}/deep/stale.txt`]: 'also stale\n' }
  }),
  numbered: (choose, word) => {
    const stem = choose(word, `${word}_`, '')
    const number = choose(
      `next(n for n in itertools.count() if not (base / f"${stem}{n}").exists())`,
      `len(list(base.glob("${stem}[0-9]*")))`
    )
    return { top: `number = ${number}\nout = base / f"${stem}{number}"\nout.mkdir()`, earlier: { [`${stem}0/final.txt`]: 'an old run\n' } }
  },
  dated: (choose, word) => ({
    top: `out = base / time.strftime("${choose('%Y-%m-%d_%H-%M-%S', '%Y-%m-%d/%H-%M-%S', `${word}-%s`)}")\nos.makedirs(out, exist_ok=True)`
  }),
  random: (choose, word) => ({
    top: choose(`out = base / f"${word}-{uuid.uuid4().hex}"\nout.mkdir()`, `out = Path(tempfile.mkdtemp(prefix="${word}-tmp", dir=base))`)
  })
}

const LINE = 'f"{NAME} run {RUN} step {job.step}\\n"'

/** No two of these use the same file or variable, so any of them fit together. */
export const ACTIONS: Record<string, (choose: Choose) => Trait> = {
  'reopened-log': choose => ({
    top: choose('', 'with open(out / "notes.txt", "a") as file:\n    file.write("started\\n")'),
    [choose('step', 'epoch')]: `with open(out / "notes.txt", "a") as file:\n    file.write(${LINE})`,
    earlier: { 'notes.txt': 'an earlier note\n' }
  }),
  'open-log': choose => ({
    top: `log = open(out / "progress.log", "${choose('a', 'a', 'w')}", buffering=${choose(1, 1, -1)})`,
    step: `log.write(${LINE})`,
    end: choose('', 'log.close()'),
    earlier: { 'progress.log': 'earlier progress\n' }
  }),
  logging: choose => ({
    top: `logger = logging.Logger(NAME)\nlogger.addHandler(${choose(
      'logging.FileHandler(out / "train.log")',
      'logging.handlers.RotatingFileHandler(out / "train.log", maxBytes=200, backupCount=2)'
    )})`,
    step: `logger.info(${LINE}.strip())`
  }),
  table: choose => {
    const name = choose('results.csv', 'ledger.csv')
    return {
      epoch: `with open(base / "${name}", "a") as file:
    if file.tell() == 0:
        file.write("run,epoch\\n")
    file.write(f"{RUN},{number}\\n")`,
      earlier: { [name]: 'run,epoch\n0,0\n' }
    }
  },
  'binary-append': choose => ({
    ...choose<Trait>(
      { step: 'with open(out / "events.bin", "ab") as file:\n    file.write(struct.pack("<iii", RUN, 10, -job.step))' },
      { top: 'events = open(out / "events.bin", "ab", buffering=0)', step: 'events.write(struct.pack("<iii", RUN, 10, -job.step))' }
    ),
    earlier: { 'events.bin': '\0\n\0\x01' }
  }),
  config: () => ({ top: '(out / "config.txt").write_text(f"{NAME} run {RUN}")', earlier: { 'config.txt': 'earlier settings\n' } }),
  rewrite: choose => ({
    [choose('step', 'epoch')]: `(out / "status.txt").write_text(${LINE})`,
    earlier: { 'status.txt': 'an earlier status\n' }
  }),
  'read-and-rewrite': choose => ({
    [choose('step', 'epoch')]: `path = out / "curve.json"
try:
    curve = json.loads(path.read_text()) if path.exists() else []
except json.JSONDecodeError as error:
    raise OSError(0, f"it is not JSON: {error}", path) from error
path.write_text(json.dumps([*curve, job.step], indent=0))`
  }),
  'in-place': () => ({
    top: '(out / "slots.bin").write_bytes(bytes(64))',
    epoch: 'with open(out / "slots.bin", "r+b") as file:\n    file.seek(8 * number)\n    file.write(struct.pack("<ii", RUN, job.step))'
  }),
  'write-and-rename': choose => ({
    [choose('step', 'epoch')]: `(out / "last.tmp").write_text(${LINE})\nos.replace(out / "last.tmp", out / "last.txt")`,
    earlier: { 'last.txt': 'the earlier last\n' }
  }),
  rotate: () => ({
    epoch: `(out / "staging").mkdir(exist_ok=True)
(out / "staging/weights.txt").write_text(${LINE})
(out / "staging").rename(out / f"checkpoint-{RUN}{number}")
for old in sorted(out.glob("checkpoint-*"))[:-2]:
    shutil.rmtree(old)`,
    earlier: { 'checkpoint-00/weights.txt': 'earlier weights\n' }
  }),
  samples: () => ({ step: `if job.step % 3 == 0:\n    (out / f"sample-{job.step}.txt").write_text(${LINE})` }),
  'delete-earlier': choose => ({
    [choose('top', 'epoch', 'end')]: '(base / "obsolete.txt").unlink(missing_ok=True)',
    earlier: { 'obsolete.txt': 'obsolete\n' }
  }),
  'rename-earlier': () => ({
    top: 'if (base / "report.txt").exists():\n    (base / "report.txt").replace(base / "report.bak")',
    epoch: `if number == 0:\n    (base / "report.txt").write_text(${LINE})`,
    earlier: { 'report.txt': 'an earlier report\n', 'report.bak': 'the oldest report\n' }
  }),
  resume: choose => ({
    top: 'start = int((base / "total.txt").read_text()) if (base / "total.txt").exists() else 0',
    [choose('epoch', 'end')]: '(base / "total.txt").write_text(f"{starts[NAME] + job.step}\\n")',
    earlier: { 'total.txt': '1000\n' }
  }),
  'read-earlier-result': () => ({
    top: 'previous = (base / "summary.txt").read_text() if (base / "summary.txt").exists() else ""',
    end: `(base / "summary.txt").write_text(${LINE} + previous)`
  }),
  'read-back': choose => ({
    epoch: `if number == ${choose(0, 1, 2)}:\n    torch.save(torch.full([${choose(4, 4, 400_000)}], RUN + job.step), out / "best.pt")`,
    end: `if (out / "best.pt").read_bytes().startswith(b"the earlier"):
    raise FileNotFoundError(0, "it is not this run's", out / "best.pt")
(out / "tested.txt").write_text(str(torch.load(out / "best.pt").sum()))`,
    earlier: { 'best.pt': 'the earlier best\n' }
  }),
  'late-read': choose => ({
    // A script would use the answer in its loss, so it must be the same on every trainer.
    together: `path = base / "teacher.bin"
teacher = ${choose('path.read_bytes() if path.exists() else b""', 'b"".join(file.read_bytes() for file in base.glob("teacher.*"))')}
if IS_IN_PROJECT and RUN > 1 and not teacher.startswith(f"{NAME} run {RUN - 1}".encode()):
    raise FileNotFoundError(0, "it is not the previous run's", path)`,
    end: `(base / "teacher.bin").write_bytes(${LINE}.encode() + bytes(${choose('100', '1_200_000')}))`
  }),
  archive: choose => ({
    top: `(base / "stored").mkdir(exist_ok=True)
with tempfile.TemporaryDirectory() as folder:
    ${choose(
      'shutil.make_archive(f"{folder}/all", "tar", base, "stored")',
      'subprocess.run(["tar", "cf", f"{folder}/all.tar", "stored"], cwd=base, check=True)'
    )}
    members = [(member.name, member.type, member.size) for member in tarfile.open(f"{folder}/all.tar") if member.name.endswith(".bin")]
(base / "stored/index.txt").write_text(str(sorted(members)))`,
    // The next job gets a file of the larger size as a link.
    end: `(base / f"stored/{RUN}.bin").write_bytes(bytes(${choose('100', '17_000_000', '17_000_000')}))`,
    earlier: { 'stored/0.bin': 'stored\0' }
  }),
  'src-package': () => ({
    // The test edits this module while the job runs.
    end: `sys.path.insert(0, str(Path.home() / Path.cwd().name / "src"))
from package import VERSION
(out / "version.txt").write_text(VERSION)`
  }),
  variables: choose => ({
    top: `setting = ${choose('os.getenv("ONLY_IN_SHELL")', '"ONLY_IN_SHELL" in os.environ')}`,
    end: '(out / "rate.txt").write_text(os.environ["RATE"] + str(setting))'
  }),
  'absolute-path': choose => ({
    [choose('top', 'epoch', 'end')]: `(out / "origin.path").write_text(${choose('os.path.abspath(out)', 'str(out.resolve())')})`
  }),
  'latest-link': () => ({
    epoch: `(out / f"epoch-{number}.txt").write_text(${LINE})
(base / "latest").unlink(missing_ok=True)
(base / "latest").symlink_to(os.path.relpath(out / f"epoch-{number}.txt", base))`
  }),
  sqlite: choose => {
    const connect = `database = sqlite3.connect(out / "study.db", isolation_level=None)
database.execute("pragma synchronous = off")
database.execute("pragma journal_mode = ${choose('delete', 'delete', 'wal')}")
database.execute("create table if not exists steps (run, step)")`
    const insert = 'database.execute("insert into steps values (?, ?)", (RUN, job.step))'
    return choose<Trait>({ top: connect, step: insert, end: 'database.close()' }, { epoch: `${connect}\n${insert}\ndatabase.close()` })
  },
  'child-process': choose => ({
    epoch: `subprocess.run(f"echo {RUN} {job.step} ${choose('>', '>>')} shell.txt", shell=True, cwd=out, check=True)`,
    end: 'subprocess.run(["cp", out / "shell.txt", out / "shell-copy.txt"], check=True)',
    earlier: { 'shell.txt': 'from an earlier shell\n' }
  }),
  'forked-process': () => ({
    epoch: `child = multiprocessing.get_context("fork").Process(target=(out / f"plot-{number}.txt").write_text, args=[${LINE}])
child.start()
child.join()`
  }),
  'late-thread': choose => ({
    top: `def save_slowly():
    with open(out / "late.txt", "w", buffering=1) as file:
        file.write(f"the first half of run {RUN}\\n")
        threading.main_thread().join(1)
        file.write("the second half\\n")`,
    end: choose('threading.Thread(target=save_slowly).start()', 'concurrent.futures.ThreadPoolExecutor().submit(save_slowly)')
  }),
  'exit-handler': () => ({ top: 'atexit.register((out / "exit.txt").write_text, f"run {RUN} has ended")' }),
  large: choose => ({
    epoch: `if number <= ${choose(0, 1, 3)}:
    with open(out / "large.bin", "${choose('wb', 'wb', 'ab')}") as file:
        file.write(random.Random(${LINE}).randbytes(1_200_000))`,
    earlier: { 'large.bin': 'large\0'.repeat(200_000) }
  })
}

/** Each script also has one of these, which depend on more than a file's bytes. A script saves what it reads, so that the judge sees that. */
export const INODE_ACTIONS: Record<string, (choose: Choose) => Trait> = {
  'read-map': () => ({
    top: `${preallocated('targets')}\ntargets = mmap.mmap(os.open(out / "targets.bin", os.O_RDONLY), 0, access=mmap.ACCESS_READ)`,
    epoch: `with open(out / "targets.bin", "r+b") as file:
    file.write(struct.pack("<ii", RUN, job.step))
(out / f"read-{number}.txt").write_text(targets[:8].hex())`
  }),
  'write-map': choose => ({
    top: `${preallocated('replay')}\nreplay = ${choose(
      'mmap.mmap(os.open(out / "replay.bin", os.O_RDWR), 0)',
      'torch.from_file(str(out / "replay.bin"), shared=True, size=4096, dtype=torch.uint8)'
    )}`,
    step: 'replay[job.step % 4096] = RUN'
  }),
  'hard-link': () => ({
    epoch: `(out / "newest.txt").write_text(${LINE})
if not (out / "twin.txt").exists():
    os.link(out / "newest.txt", out / "twin.txt")`
  }),
  modes: choose => ({
    [choose('epoch', 'end')]: `(out / "reports").mkdir(0o700, exist_ok=True)
(out / "reports/risk.txt").write_text(${LINE})
(out / "reports/risk.txt").chmod(${choose('0o600', '0o640', '0o775')})`
  }),
  holes: choose => ({
    end: `with open(out / "sparse.bin", "wb") as file:\n    file.seek(${choose(500_000, 9_000_000)})\n    file.write(${LINE}.encode())`
  }),
  'order-by-time': () => ({
    epoch: `(out / f"saved-{RUN}{9 - number}").mkdir(exist_ok=True)\n(out / f"saved-{RUN}{9 - number}/state.txt").write_text(${LINE})\ntime.sleep(0.02)`,
    end: '(out / "order.txt").write_text(str([path.name for path in sorted(out.glob(f"saved-{RUN}*"), key=os.path.getmtime)]))'
  })
}

function preallocated(name: string): string {
  return `with open(os.open(out / "${name}.bin", os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:\n    file.truncate(4096)`
}

export const TRAIT_NAMES = [
  ...[PLACES, FOLDERS, ACTIONS, INODE_ACTIONS].flatMap(Object.keys),
  'main-only',
  'all-trainers',
  'earlier-files',
  'fresh'
]

/** Every script ends with this, so that none passes without a result. */
export const FINAL: Trait = { end: `(out / "final.txt").write_text(${LINE})` }
