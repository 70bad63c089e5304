import { spawn, spawnSync } from 'node:child_process'
import { once } from 'node:events'
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import { text } from 'node:stream/consumers'
import t, { type Test } from 'tap'
import { JobProcess, type JobProcessInit } from '../../../jobs/python/index.ts'
import { JobCgroup } from '../../../native/index.ts'
import { temporaryFolderOf } from '../../../system/disk/index.ts'
import { until } from '../../processes/cluster.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython()
const folder = mkdtempSync(join(tmpdir(), 'gradmesh-boundary-'))
t.teardown(() => rmSync(folder, { recursive: true }))

const probe = JobCgroup.create(undefined)
await probe?.remove()
const noCgroup = probe === undefined && 'this process may not create memory cgroups'

/** Starts a daemon that leaves the process group and loses its parent, and prints its id and the script's own. */
const DAEMON = `import os, sys, time
read, write = os.pipe()
if os.fork() == 0:
    os.setsid()
    if os.fork() == 0:
        os.write(write, str(os.getpid()).encode())
        time.sleep(600)
    os._exit(0)
os.wait()
print(os.getpid(), os.read(read, 20).decode(), flush=True)
`

function start(code: string, init: Partial<JobProcessInit> = {}): JobProcess {
  return new JobProcess({ python, env: {}, cwd: folder, args: ['-u', '-c', code], ...init })
}

async function run(code: string, init: Partial<JobProcessInit> = {}) {
  const job = start(code, init)
  const [output, errors, exit] = await Promise.all([text(job.stdout), text(job.stderr), job.ended])
  return { output: output.trim(), errors, exit, overLimit: job.overLimit }
}

async function firstLine({ stdout }: { stdout: NodeJS.ReadableStream }): Promise<string> {
  return (await once(createInterface({ input: stdout }), 'line'))[0]
}

/** A zombie counts as ended, because the first process of a container may never reap it. */
function isRunning(pid: string): boolean {
  return /^State:\s+[^Z\s]/m.test(spawnSync('cat', [`/proc/${pid}/status`], { encoding: 'utf8' }).stdout)
}

function withoutCgroups(t: Test): void {
  t.capture(JobCgroup, 'create', () => undefined)
}

t.test('the code ends as it would without a supervisor, and reads no input', { skip }, async t => {
  t.same((await run('import sys; sys.exit(3 + len(sys.stdin.read()))')).exit, { code: 3, signal: null })
  t.same((await run('import os; os.abort()')).exit, { code: null, signal: 'SIGABRT' })
  const job = start('import signal, sys, time; signal.signal(15, lambda *_: sys.exit(7)); print("ready"); time.sleep(600)')
  await firstLine(job)
  job.kill('SIGTERM')
  t.same(await job.ended, { code: 7, signal: null })
  await t.rejects(start('', { python: join(folder, 'missing') }).ended, { code: 'ENOENT' })
})

t.test("a project's module named like one of the standard library, and a wrapper's options, reach only the code", { skip }, async t => {
  const project = t.testdir({ 'resource.py': 'print("mine")', 'shutil.py': 'raise SystemExit(9)' })
  writeFileSync(join(project, 'python'), `#!/bin/sh\nexec '${python}' -O "$@"\n`, { mode: 0o755 })
  const { output } = await run('import sys; print(__debug__, sys.flags.no_site)', {
    python: join(project, 'python'),
    env: { PYTHONPATH: project }
  })
  t.equal(output, 'False 0')
})

t.test("the code has its own variables but not the node's credentials, and its output has no secrets", { skip }, async t => {
  const node = { GRADMESH_HTTP_TOKEN: 'admin-token', GRADMESH_INVITE: 'gm1invite', AWS_SECRET_ACCESS_KEY: 'aws-secret', COLOUR: 'green' }
  t.intercept(process, 'env', { value: { ...process.env, ...node } })
  const code = `import os; print([os.environ.get(name) for name in ${JSON.stringify([...Object.keys(node), 'HF_TOKEN'])}], len(os.environ["HF_TOKEN"]))`
  t.equal((await run(code, { env: { HF_TOKEN: 'my-own-token' } })).output, "[None, None, None, 'green', '***'] 12")
})

t.test("a job's processes share a temporary folder, which holds Unix sockets and is deleted after the last one", { skip }, async t => {
  const temporary = temporaryFolderOf(folder)
  const first = start('import tempfile, time; print(tempfile.mkstemp()[1]); time.sleep(600)', { folder })
  const file = await firstLine(first)
  const listen = 'import tempfile, multiprocessing.connection as c; c.Listener().close(); print(tempfile.gettempdir())'
  t.equal((await run(listen, { folder })).output, temporary)
  t.not((await run(listen, { folder: `${folder}2` })).output, temporary)
  t.ok(existsSync(file))
  first.kill('SIGKILL')
  await first.ended
  t.notOk(existsSync(temporary))
})

for (const hasCgroup of [true, false]) {
  t.test(hasCgroup ? 'in a cgroup' : 'without a cgroup', { skip: skip || (hasCgroup && noCgroup) }, async t => {
    if (!hasCgroup) withoutCgroups(t)
    const { output } = await run(`${DAEMON}print(open("/proc/self/cgroup").read(), open("/proc/self/oom_score_adj").read())`)
    t.notOk(isRunning(output.split(/\s/)[1]!), 'a daemon ends with the code')
    t.equal(output.includes('gradmesh-job-'), hasCgroup)
    t.match(output, /\b1000$/, 'the kernel prefers to kill the code')

    const memory = 100e6
    const leak = 'held = []\nwhile len(held) < 100: held.append(b"x" * 10**7); time.sleep(0.01)\ntime.sleep(600)'
    for (const code of [`import time\n${leak}`, `import os, time\nif os.fork(): time.sleep(600)\n${leak}`]) {
      t.match(await run(code, { memory }), { exit: { signal: 'SIGKILL' }, overLimit: /^used more than its 100 MB of memory/ })
    }
    const shared = 'import os, time\nheld = b"x" * (5 * 10**7)\nos.fork(); os.fork(); time.sleep(1)'
    t.same((await run(shared, { memory })).exit, { code: 0, signal: null }, 'pages that processes share count once')
    const written =
      'import os, tempfile\nwith tempfile.TemporaryFile(dir=".") as file:\n  for _ in range(20): file.write(bytes(10**7)); os.fsync(file)'
    t.same((await run(written, { memory })).exit, { code: 0, signal: null }, 'cached files do not count')
  })
}

t.test('when the process that started the code is killed, nothing of the job is left', { skip }, async t => {
  const init = { python, env: {}, cwd: folder, folder, args: ['-c', `${DAEMON}time.sleep(600)`] }
  const module = new URL('../../../jobs/python/job-process.ts', import.meta.url)
  const program = `new (await import('${module}')).JobProcess(${JSON.stringify(init)}).stdout.pipe(process.stdout)`
  const worker = spawn(process.execPath, ['--input-type=module', '-e', program], { stdio: ['ignore', 'pipe', 'inherit'] })
  const pids = (await firstLine(worker)).split(' ')
  const cgroup = readFileSync(`/proc/${/PPid:\s+(\d+)/.exec(readFileSync(`/proc/${pids[0]}/status`, 'utf8'))![1]}/cmdline`, 'utf8')
    .split('\0')
    .find(argument => argument.includes('gradmesh-job-'))
  t.ok(pids.every(isRunning))
  worker.kill('SIGKILL')
  await until('the processes to end', () => !pids.some(isRunning))
  await until('the folders to be deleted', () => !existsSync(temporaryFolderOf(folder)) && !existsSync(cgroup ?? ''))
})

t.test('a cgroup ends the processes even if their supervisor is killed', { skip: skip || noCgroup }, async t => {
  const job = start(`${DAEMON}os.kill(os.getppid(), 9); time.sleep(600)`, { folder })
  t.teardown(() => rmSync(temporaryFolderOf(folder), { recursive: true, force: true }))
  const pids = (await firstLine(job)).split(' ')
  await job.ended
  t.notOk(pids.some(isRunning))
})
