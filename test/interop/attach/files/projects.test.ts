// Sends a project, its variables and its requirements to two nodes whose packages differ. pip never uses an index here.
import { globSync, readFileSync, rmSync, statSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended, until } from '../../../processes/cluster.ts'
import { findPython, runPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const SECRET = 'xyzzy-plugh'
const BUILD = `import os, greeting, torch
def build():
    print(greeting.TEXT, "token", len(os.environ["TOKEN"]))
    return torch.nn.Linear(2, 2)
def train_dataset():
    return torch.utils.data.TensorDataset(torch.ones(4, 2), torch.zeros(4).long())
`

t.test('a project', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  const root = t.testdir({
    project: {
      '.gitignore': 'ignored.txt\nwheels/\n',
      '.env': '',
      'ignored.txt': '',
      'requirements.txt': '--no-index\n--find-links wheels\ngreeting\n',
      wheels: {},
      data: { 'config.json': '{"rate": 0.125}' },
      tools: { 'shapes.py': 'ROWS = 8' },
      src: {
        'train.py': readFileSync(new URL('../../fixtures/projects/train.py', import.meta.url)),
        'neighbour.py': 'WIDTH = 3',
        'greet.py': 'import greeting; print(greeting.TEXT)',
        'net.py': BUILD
      }
    },
    a: { 'odd_one-1.0.dist-info': { METADATA: 'Name: odd-one\nVersion: 1.0\n' } },
    b: { 'odd_one-2.0.dist-info': { METADATA: 'Name: odd-one\nVersion: 2.0\n' } },
    'constraints.txt': ''
  })
  const project = join(root, 'project')
  await runPython(python, new URL('../../fixtures/projects/make_wheel.py', import.meta.url), [join(project, 'wheels')])
  const start = (name: string, flags: string[], env = {}) =>
    cluster.join(name, ['--python', python, ...flags], { address: '127.0.0.1', enter: [], env: { PYTHONPATH: join(root, name), ...env } })
  const a = await start('a', ['--allow-requirements'])
  const [b] = await Promise.all([start('b', ['--allow-requirements'], { PIP_CONSTRAINT: join(root, 'constraints.txt') }), start('c', [])])
  await cluster.members(3)
  const mesh = async ([command, ...args]: string[], node = 'a', cwd = project) => {
    const { child, output } = cluster.command([command!, '--node', at(node), ...args], { TOKEN: SECRET }, ['env', '-C', cwd])
    await ended(child)
    return { code: child.exitCode, output: output() }
  }
  const requirements = ['--requirements', 'requirements.txt']
  const differs = /\S+\/b \S+ has other Python packages than \S+\/a .*: odd-one is 2.0 instead of 1.0\n/

  await t.test('is refused with requirements unless the node allows them, and fails if one node cannot install them', async t => {
    for (const command of ['run', 'train']) {
      t.match(await mesh([command, ...requirements, 'src/train.py'], 'c'), { code: 2, output: /start the nodes with --allow-requirements/ })
    }
    t.match(await mesh(['train', '--model', 'lenet', '--data', 'digits', '--env', 'TOKEN']), {
      code: 2,
      output: /does not apply to a built-in.*only for PyTorch modules, Keras models and scripts/
    })
    writeFileSync(join(root, 'constraints.txt'), 'greeting==2\n')
    const { code, output } = await mesh(['run', ...requirements, '--nnodes', '2', 'src/greet.py'])
    t.equal(code, 1)
    t.match(output, /failed: on .*, the requirements cannot be installed: .*greeting.*\n/)
    writeFileSync(join(root, 'constraints.txt'), '')
  })

  await t.test('runs with its requirements, and the node with other packages is named', async t => {
    const { code, output } = await mesh(['run', ...requirements, '--nnodes', '2', '--all-trainers', 'src/greet.py'])
    t.equal(code, 0, output)
    t.match(output, /needs a node that was started with --allow-requirements/)
    t.match(output, '[rank 1] hello')
    t.match(output, differs)
    t.match(output, /run mesh allow requirements on .*, and submit the job with --requirements auto/)
    const { job } = (await a.client.jobs()).at(-1)!
    const logs = (await Array.fromAsync(a.client.follow(job))).flatMap(event => (event.type === 'log' ? [event] : []))
    const nodesOf = (pattern: RegExp) => logs.filter(({ message }) => pattern.test(message)).map(({ node }) => node)
    t.same(nodesOf(/^installing|other Python packages/), [b.peer, b.peer], 'the first node has its environment already')
  })

  await t.test("gives a model's file its variables and requirements", async t => {
    const flags = ['--model', 'src/net.py', '--trainers', '1', '--batch', '2', '--epochs', '1', '--out', at('net')]
    t.match(await mesh(['train', ...flags, ...requirements, '--env', 'TOKEN']), { code: 0, output: 'hello token 11' })
  })

  await t.test("lends a run's packages to its test and to its replicas", async t => {
    writeFileSync(join(project, 'src/plain.py'), BUILD.replace(/, "token".*/, ')'))
    const flags = ['--model', 'src/plain.py', '--trainers', '1', '--batch', '2', '--epochs', '1', '--out', at('plain')]
    t.match(await mesh(['train', ...flags, ...requirements]), { code: 0 })
    rmSync(join(project, 'src/plain.py'))
    t.match(await mesh(['test', at('plain')]), { code: 2, output: /No module named 'greeting'.*pass --requirements run/ })
    t.match(await mesh(['test', at('plain'), '--requirements', 'run', '--trainers', '2']), { code: 0, output: /accuracy/ })
    t.match(await mesh(['serve', at('plain'), '--requirements', 'run', '--replicas', '1', '--detach']), { code: 0 })
    const { job } = (await a.client.jobs()).find(({ kind }) => kind === 'serving')!
    await until('the replica to run', async () => (await a.client.job(job)).state === 'running', 120_000)
    await a.client.stop(job)
  })

  await t.test('travels with an attached script, which resumes without the original folder but not without its variable', async t => {
    const first = await mesh(['train', 'src/train.py', ...requirements, '--env', 'TOKEN', '--steps', '3', '--out', at('run')])
    t.equal(first.code, 0, first.output)
    t.match(first.output, 'hello, rate 0.125, token 11, in ')
    t.match(first.output, `-0/root${project}\n`)
    t.match(first.output, /project: 8 files/)
    t.match(first.output, differs)

    rmSync(project, { recursive: true })
    const resume = (...flags: string[]) => mesh(['train', '--resume', at('run'), '--steps', '8', '--trainers', '1', ...flags], 'b', root)
    t.match(await resume(), { code: 2, output: /values are never stored; pass --env TOKEN again/ })
    const { code, output } = await resume('--env', 'TOKEN')
    t.equal(code, 0, output)
    t.match(output, 'hello, rate 0.125, token 11, in ')
    t.match(output, "has ['data/config.json']")
  })

  await t.test("leaves the variable's value in no record, run folder or checkpoint", async t => {
    await until('the secrets to be deleted', () => globSync('*/jobs/*/environment.json', { cwd: cluster.folder }).length === 0)
    const files = globSync(['{run,net}/**', '{a,b,c}/jobs/**', '{a,b,c}/state.sqlite*'], { cwd: cluster.folder }).map(at)
    t.ok(files.some(path => path.endsWith('manifest.json')))
    t.same(
      files.filter(path => statSync(path, { throwIfNoEntry: false })?.isFile() && readFileSync(path).includes(SECRET)),
      []
    )
  })
})
