import { cpSync, existsSync, globSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import type { MemberStatus } from '../../../node/service-types.ts'
import { Cluster, ended, until, Watch } from '../../processes/cluster.ts'
import { findPython, runPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch', 'accelerate')
const cluster = await Cluster.create(t, { fullSpeed: true })
const project = join(cluster.folder, 'project')
cpSync(new URL('../fixtures/scripts', import.meta.url), project, { recursive: true })
const start = (name: string) => cluster.join(name, ['--python', python])

async function mesh(args: string[], env = {}) {
  const { child, output } = cluster.command(args, env)
  await ended(child)
  return { code: child.exitCode, output: output() }
}

/** Returns the largest difference between the saved weights and those of one process. */
async function distance(out: string, steps: number): Promise<number> {
  return Number(await runPython(python, new URL('../fixtures/scripts/network.py', import.meta.url), [join(out, 'last.pt'), String(steps)]))
}

function lines(watch: Watch, pattern: RegExp) {
  return watch.events.flatMap(e => (e.type === 'log' && pattern.test(e.message) ? [e] : []))
}

t.test('without a node, an Accelerate module runs on two local processes and gets its variables', { skip }, async t => {
  const out = join(cluster.folder, 'accelerated')
  const flags = ['--python', python, '--nproc_per_node=2', '--project', project, '--env', 'TOKEN', '--out', out]
  const { code, output } = await mesh(['run', ...flags, '--all-trainers', '-m', 'accelerated'], { TOKEN: 'secret' })
  t.equal(code, 0, output)
  t.match(output, '[rank 1] world 2, token 6')
  t.ok((await distance(out, 20)) < 1e-5)
})

t.test('on a mesh', { skip }, async t => {
  await start('a')
  await Promise.all([start('b'), start('c')])
  await cluster.members(3)
  const at = (name: string) => ['--node', join(cluster.folder, name)]
  const { members } = JSON.parse((await mesh(['status', ...at('a'), '--json'])).output)
  t.equal(members.find((member: MemberStatus) => member.self).python, true)

  await t.test('an FSDP2 script restarts after its own failure, and every node has the shards of all ranks', async t => {
    const out = join(cluster.folder, 'sharded')
    const { code, output } = await mesh(['run', ...at('a'), '--nnodes', '2', '--max-restarts', '1', '--out', out, join(project, 'fsdp.py')])
    t.equal(code, 0, output)
    t.match(output, /rank 1 on .+ exited with code 1: RuntimeError: a fault after the checkpoint; restart 1 of 1/)
    t.ok((await distance(out, 20)) < 1e-5)
  })

  await t.test('a script that fails ends the job with its cause, keeps what it has saved, and leaves no secret behind', async t => {
    const script = join(project, 'fails.py')
    const folder = 'os.environ["GRADMESH_CHECKPOINT_DIR"]'
    writeFileSync(script, `import os\nwith open(${folder} + "/note", "a") as file:\n    file.write(os.environ["TOKEN"][0])\n1 / 0\n`)
    const [first, second] = ['first', 'second'].map(name => join(cluster.folder, name)) as [string, string]
    const run = (...flags: string[]) => mesh(['run', ...at('a'), '--nnodes', '1', '--env', 'TOKEN=xyzzy', ...flags, script])
    const { code, output } = await run('--out', first)
    t.equal(code, 1)
    t.match(output, /failed: rank 0 on .+ exited with code 1: ZeroDivisionError: division by zero\n/)
    await run('--out', second, '--resume', first)
    t.equal(readFileSync(join(second, 'note'), 'utf8'), 'xx')
    t.notMatch(JSON.stringify(await cluster.nodes[0]!.client.jobs()), 'xyzzy')
    await until('the secrets to be deleted', () => globSync('*/jobs/*/environment.json', { cwd: cluster.folder }).length === 0)
  })

  await t.test('a job that cannot run is refused', async t => {
    const refusals: [string[], RegExp][] = [
      [['--nnodes', '2', '--nproc-per-node', '2', join(project, 'ddp.py')], /needs 2 nodes with 2 devices each, but this mesh has 0/],
      [[join(project, 'nothing.py')], /there is no script at .*nothing\.py/],
      [['--env', 'NOT_SET_HERE', join(project, 'ddp.py')], /that variable is not set/],
      [['--out', project, join(project, 'ddp.py')], /is not an empty folder/]
    ]
    for (const [args, message] of refusals) t.match(await mesh(['run', ...at('a'), ...args]), { code: 2, output: message })
  })

  await t.test('a DDP script survives the death of rank 0 and a join, and ends with the weights of one process', async t => {
    const hurry = join(cluster.folder, 'hurry')
    const args = ['--steps', '400', '--hurry', hurry]
    const { output } = await mesh(['run', ...at('a'), '--json', '--detach', '--nnodes', '2:3', join(project, 'ddp.py'), '--', ...args])
    const job = /"job":"(\w+)"/.exec(output)![1]!
    let watch = new Watch(cluster.nodes[0]!.client, job)
    const { node: leader } = await until('a snapshot', () => lines(watch, /^saved 1 file/)[0], 240_000)
    const survivor = cluster.nodes.find(node => node.peer !== leader)!
    watch = new Watch(survivor.client, job)
    await cluster.nodes.find(node => node.peer === leader)!.kill()
    await until('two ranks to resume', () => lines(watch, /world 2 begins at step [1-9]/).length === 2, 240_000)
    await start('d')
    await until('three ranks to resume', () => lines(watch, /world 3 begins at step [1-9]/).length === 3, 240_000)
    writeFileSync(hurry, '')
    await watch.over
    t.match(await survivor.client.job(job), { state: 'done' })
    const out = join(cluster.folder, 'ddp')
    t.match(await mesh(['fetch', ...at('d'), job, '--out', out]), { code: 0, output: /wrote 1 file/ })
    t.ok(existsSync(join(out, 'last.pt')))
    t.ok((await distance(out, 400)) < 1e-4)
  })
})
