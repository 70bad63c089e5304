import { execFileSync, spawnSync } from 'node:child_process'
import { existsSync, mkdirSync, statSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { prometheusMetrics } from '../../../../web/prometheus.ts'
import { Cluster, ended, until } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const ADMIN_TOKEN = 'the-admin-token-of-this-node'

const MODEL = `import os, torch
class Leaky(torch.nn.Linear):
    held = []
    def forward(self, x):
        if self.training and len(self.held) < 40:
            self.held.append(b"x" * 50_000_000)
        return super().forward(x.flatten(1))
def build():
    print("admin", os.environ.get("GRADMESH_HTTP_TOKEN"), "own", os.environ["API_KEY"])
    return Leaky(28 * 28, 10)
`

t.test('on a mesh of two nodes', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const machine = { address: '127.0.0.1', enter: [], env: { GRADMESH_HTTP_TOKEN: ADMIN_TOKEN } }
  const a = await cluster.join('a', ['--python', python], machine)
  const b = await cluster.join('b', ['--python', python], machine)
  await cluster.members(2)
  mkdirSync(join(cluster.folder, 'project'))
  const file = (name: string, code: string): string => {
    writeFileSync(join(cluster.folder, 'project', name), code)
    return join(cluster.folder, 'project', name)
  }
  const mesh = async (command: string, ...args: string[]) => {
    const { child, output } = cluster.command([command, '--node', join(cluster.folder, 'a'), ...args])
    await ended(child)
    return { code: child.exitCode, output: output() }
  }
  const out = (name: string) => ['--out', join(cluster.folder, `out-${name}`)]

  await t.test('a script that prints its environment and leaks memory shows no secret, and fails with its limit', async t => {
    const script = file(
      'leak.py',
      'import os, time\nprint(dict(os.environ).items().__repr__().replace("), ", "\\n"))\nheld = b"x" * 300_000_000\ntime.sleep(600)'
    )
    const { code, output } = await mesh('run', '--nnodes', '1', '--memory', '100MB', '--env', 'API_KEY=my-own-key', ...out('leak'), script)
    t.equal(code, 1)
    t.match(output, "'API_KEY', '***'")
    t.notMatch(output, /GRADMESH_HTTP_TOKEN|admin-token|my-own-key/)
    t.match(output, /failed: rank 0 on .+ used more than its 100 MB of memory and was killed; raise --memory/)
  })

  await t.test('so does a model file', async t => {
    const flags = ['--data', 'digits', '--trainers', '1', '--memory', '800MB', '--env', 'API_KEY=my-own-key', ...out('model')]
    const { code, output } = await mesh('train', '--model', `${file('model.py', MODEL)}:build`, ...flags)
    t.equal(code, 1)
    t.match(output, 'admin None own ***')
    t.match(output, /failed: .*the Python process used more than its 800 MB of memory and was killed/)
    t.match(await mesh('train', '--model', 'mlp', '--data', 'digits', '--memory', '1GB', ...out('onnx')), { code: 2, output: /--memory/ })
  })

  await t.test('every node reports the memory and the disk space of all ranks, and retention counts what a job has left', async t => {
    const code = `import os, tempfile, time
held = b"x" * 200_000_000
# Any other file in the project would be a result, of which the nodes keep further copies.
for folder in (tempfile.gettempdir(), os.path.join(os.path.dirname(__file__), ".cache")):
    os.makedirs(folder, exist_ok=True)
    with open(os.path.join(folder, "junk"), "wb") as file:
        file.write(os.urandom(20_000_000))
print("temporary", tempfile.gettempdir())
time.sleep(600)`
    t.equal((await mesh('run', '--nnodes', '2', '--name', 'hog', '--detach', file('hog.py', code))).code, 0)
    const resources = await until('both nodes to be measured', async () => {
      const { resources } = await b.client.job('hog')
      return (resources?.diskBytes ?? 0) > 80e6 && resources!.memoryBytes! > 400e6 ? resources : undefined
    })
    t.ok(resources.diskBytes < 81e6 && resources.memoryBytes! < 900e6, JSON.stringify(resources))
    t.match((await prometheusMetrics(await b.client.status())).text, /^gradmesh_job_memory_bytes\{.*job_name="hog"\} \d{9}$/m)
    t.match((await mesh('retention')).output, /hog +40(\.0)? MB +not ended/)
    await a.client.stop('hog')
    const { output } = await mesh('logs', 'hog', '--all-trainers')
    const folders = Array.from(output.matchAll(/temporary (\S+)/g), ([, path]) => path!)
    t.equal(new Set(folders).size, 2)
    await until('the temporary folders to be deleted', () => !folders.some(path => existsSync(path)))
    // Both nodes see the project, so the first to clean up moves its cache there. The other one keeps its own.
    const kept = await Promise.all([a, b].map(async node => (await node.client.retention()).jobs.find(job => job.name === 'hog')!.bytes))
    t.same(kept.map(bytes => Math.round(bytes / 1e6)).sort(), [0, 20])
    t.equal(statSync(join(cluster.folder, 'project/.cache/junk')).size, 20_000_000)
  })
})

const cannotMount =
  spawnSync('unshare', ['--mount', 'mount', '-t', 'tmpfs', 'tmpfs', tmpdir()]).status !== 0 && 'only root can mount a file system'

t.test('a job that fills the disk of its node is named with its size, and mesh rm frees that', { skip: skip || cannotMount }, async t => {
  const cluster = await Cluster.create(t)
  const [disk, project] = ['full', 'project'].map(name => join(cluster.folder, name)) as [string, string]
  for (const folder of [disk, project]) mkdirSync(folder)
  execFileSync('mount', ['-t', 'tmpfs', '-o', 'size=32m,mode=700', 'tmpfs', disk])
  t.teardown(() => void execFileSync('umount', ['--lazy', disk]))
  const { client } = await cluster.join('full', ['--python', python])
  // It leaves the node a little room, because a node that cannot write decides nothing.
  const code =
    'import os, shutil\nhere = os.path.dirname(__file__)\nopen(here + "/junk", "wb").write(bytes(shutil.disk_usage(here).free - 3 * 10**6))\n1 / 0'
  writeFileSync(join(project, 'fill.py'), code)
  const { job } = await client.submit({ kind: 'script', project, script: 'fill.py' } as never)
  await until('the job to fail', async () => (await client.job(job)).state === 'failed')
  const { jobs, warnings, freeBytes } = await client.retention()
  const [size] = execFileSync('du', ['-s', '--block-size=1', join(disk, 'jobs', job)], { encoding: 'utf8' }).split('\t')
  t.ok(jobs[0]!.bytes > 20e6 && Math.abs(jobs[0]!.bytes - Number(size)) < 100_000, `${jobs[0]!.bytes} bytes, and du counts ${size}`)
  t.match(warnings.join(), `the largest job is ${job} with`)
  await client.removeJob(job)
  t.ok((await client.retention()).freeBytes! > freeBytes! + 20e6)
})
