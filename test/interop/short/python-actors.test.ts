// starts processes
// Functions and classes in Python, on hosts that share no disk.
import t from 'tap'
import { blocksOf } from '../../docs/markdown.ts'
import { type Host, Network, networkUnavailable, startNode } from '../../hosts/index.ts'
import { until } from '../../processes/cluster.ts'
import { findPython } from '../support/programs.ts'

const python = findPython('torch', 'cloudpickle', 'cbor2', 'pytest')
const skip = networkUnavailable() ?? python.skip
const env = { PYTHONPATH: new URL('../../../python', import.meta.url).pathname, PYTHONUNBUFFERED: '1' }
const HTTP_TOKEN = 'a-token-that-is-long-enough-for-the-node'
const tally = `@gradmesh.actor\nclass Visits:\n  state = {'n': 0}\n  def add(self): self.state['n'] += 1; return self.state['n']\n`

const processesOn = async (host: Host, pattern: string): Promise<number> => {
  const { text } = await host.run(`for pid in $(pgrep -f "${pattern}"); do readlink /proc/$pid/ns/net; done`)
  const own = (await host.output('readlink /proc/self/ns/net')).trim()
  return text.split('\n').filter(line => line === own).length
}
const workersOn = (host: Host): Promise<number> => processesOn(host, 'gradmesh._remote.worke[r]')

t.test('actors in Python', { skip, timeout: 400_000 }, async t => {
  const network = new Network(t, { python: python.path, env: { GRADMESH_HTTP_TOKEN: HTTP_TOKEN } })
  const [a, b, c] = ['a', 'b', 'c'].map(name => network.addHost(name)) as [Host, Host, Host]
  a.write({ project: new URL('../fixtures/python-actors', import.meta.url) })
  const start = (program: string) => a.start(['python', '-c', `import gradmesh, os, socket, time\n${program}`], { cwd: 'project', env })
  const run = async (program: string) => (await start(program).ended).text
  const mesh = (line: string) => a.run(`mesh ${line}`, { cwd: 'project' })

  await t.test('a program without a node starts its own, and waits for its tasks', async t => {
    const text = await run(`f = gradmesh.function(lambda x: time.sleep(x) or print('slept', x))\nf.remote(0)\nf.spawn(1)`)
    t.match(text, /^slept 0\ngradmesh: waiting for the task <lambda>; .*\nslept 1\n$/)
    t.equal(await workersOn(a), 0)
  })

  await t.test('a private node ends with its killed program, and keeps the state for the next', async t => {
    const first = start(`${tally}print(Visits.at('a').add())\ntime.sleep(600)`)
    await first.waitFor(/^1\n/)
    t.match(await run(`${tally}print(gradmesh.function(abs).remote(-5))\nVisits.at('a').add()`), /^5\n.*another program's private node/s)
    first.child.kill('SIGKILL')
    await until('the private node to end', async () => (await processesOn(a, 'private-nod[e]')) + (await workersOn(a)) === 0)
    t.equal(await run(`${tally}print(Visits.at('a').add())`), '2\n')
  })

  await t.test('a program whose node has stopped between two calls connects again', async t => {
    const text = await run(`${tally}Visits.at('again').add()
node = int(os.popen(f'pgrep -P {os.getpid()} -f private-nod[e]').read())
os.kill(node, 15)
os.waitid(os.P_PID, node, os.WEXITED | os.WNOWAIT)
print(Visits.at('again').add())`)
    t.equal(text, '2\n')
  })

  const flags = (host: Host) => ['--python', '--allow-requirements', '--label', `host=${host.name}`]
  const home = await startNode(a, [...flags(a), '--http', '8470'])
  const second = await startNode(b, flags(b), { invitedBy: home })
  const isKnown = async (peer: string) => (await home.client.status()).members.some(member => member.peer === peer && member.python)
  await until('a to know b', () => isKnown(second.peer))

  await t.test("the README's function is mapped", async t => {
    a.write({ 'squares.py': blocksOf('README.md').find(({ code }) => code.startsWith('# squares.py'))!.code })
    t.equal((await a.run('python squares.py', { env })).text, `${(999 * 1000 * 1999) / 6}\n`)
  })

  for (const file of ['test_functions.py', 'test_classes.py']) {
    await t.test(file, async t => {
      const showingHangs = '-o faulthandler_timeout=120 -o faulthandler_exit_on_timeout=true'
      const { code, text } = await a.run(`python -m pytest -q --tb=short --durations=4 -p no:cacheprovider ${showingHangs} ${file}`, {
        cwd: 'project',
        env
      })
      t.equal(code, 0, text)
    })
  }

  await t.test('a killed program takes its workers along, and leaves its state and its task', async t => {
    const program = start(`${tally}print(Visits.at('a').add())
def wait(path):
  while not os.path.exists(path): time.sleep(0.05)
  return 'finished'
print('task', gradmesh.function(wait, where={'host': 'b'}).spawn('/tmp/go').id)
list(gradmesh.function(lambda _: print('on', socket.gethostname()) or time.sleep(600)).map(range(20)))`)
    const [, id] = await program.waitFor(/^1\ntask (\S+)\n/)
    await Promise.all([program.waitFor(/on a/), program.waitFor(/on b/)])
    t.match((await mesh('actors')).text, /^visits\/a /m)
    program.child.kill('SIGKILL')
    await until('only the task to be active', async () => (await home.client.actors.actors()).filter(({ version }) => version).length === 1)
    b.write({ '/tmp/go': '' })
    t.equal(await run(`${tally}print(Visits.at('a').add(), gradmesh.SpawnedCall('${id}').result())`), '2 finished\n')
    await until('the workers to end', async () => (await workersOn(a)) + (await workersOn(b)) === 0)
  })

  await t.test('a deployed module answers commands, TypeScript, HTTP and programs', async t => {
    t.match(await mesh('deploy app.py'), { code: 0, text: /deployed: area .*\ndeployed: byte-counter / })
    t.match(await mesh('call area/a call 3'), { code: 0, text: '{"area":9,"key":null}\n' })
    t.match((await mesh('actors')).text, /^area\/a /m)
    await a.output('RULER_KEY=very-secret mesh env area --secret RULER_KEY')
    t.match(await mesh('call area/a call 4'), { code: 0, text: '{"area":16,"key":"very-secret"}\n' })
    t.match((await mesh('logs area/a --no-follow')).text, /measuring with None\n.*measuring with (\*\*\*|\(secret\))\n/)
    t.match(await mesh('call area/a call null'), { code: 1, text: /^error: area raised TypeError: unsupported operand.*\n$/ })
    t.match(await mesh('call byte-counter/a _hidden'), { code: 2, text: /its methods are: add, reverse, weigh\n$/ })

    const caller = `import { actor } from 'gradmesh'
export const Caller = actor('caller', { calls: {
  weigh: ({ at }) => at({ name: 'byte-counter' }, 'a').call('weigh', Float32Array.of(1, 2, 3)),
  forge: async ({ tasks }, name) => await tasks.result(await tasks.start({ name }, 'a', 'run', { request: Uint8Array.of(1) }))
} })`
    a.write({ 'project/caller.ts': caller })
    await mesh('deploy caller.ts')
    t.match(await mesh('call caller/a weigh'), { code: 0, text: '8\n' })
    const [taskType] = /python-task-\w+/.exec((await mesh('tasks')).text)!
    t.match((await mesh(`call caller/a forge '"${taskType}"'`)).text, /only a Python program may call/)

    const token = (await a.output('mesh token --actor byte-counter 2>/dev/null')).trim()
    const post = (path: string, options: string) =>
      a.output(`curl -s -H 'Authorization: Bearer ${token}' ${options} 'http://127.0.0.1:8470/actors/byte-counter/a/${path}'`)
    t.equal(await post('add', `-H 'Content-Type: image/jpeg' --data-binary 12345`), '{"value":5}')
    const bytes = 'application/octet-stream'
    t.equal(await post('reverse', `-H 'Content-Type: ${bytes}' -H 'Accept: ${bytes}' --data-binary abc`), 'cba')
    t.match(await post('%24python', '-d {}'), /names that begin with \$ are reserved/)

    t.equal(await run(`from app import ByteCounter\nprint(ByteCounter.at('a').add((1, 2)))`), '7\n')
    t.match((await mesh('state get byte-counter/a')).text, /"total":7/)
    t.match(await run(`@gradmesh.actor\nclass ByteCounter:\n  def add(self): ...\nByteCounter.at('a').add()`), /deployed with other code/)

    a.write({ 'project/empty.py': '', 'project/calls.py': 'from app import area\narea.remote(1)', 'project/broken.py': '\n1 / 0' })
    t.match(await mesh('deploy empty.py'), { code: 2, text: /^error: .*has no function with @gradmesh.function.*\n$/ })
    t.match(await mesh('deploy calls.py'), { code: 2, text: /^error: .*calls the mesh while it is imported.*\n$/ })
    t.match(await mesh('deploy broken.py'), { code: 2, text: /^error: .*broken.py, line 2: .*ZeroDivisionError.*\n$/ })
  })

  await t.test('a map takes in a node that joins and survives a power cut, and keys stay with their memory', async t => {
    const program = start(`import itertools
@gradmesh.actor
class Cell:
  n = 0
  def add(self): self.n += 1; return self.n
for key in range(8): Cell.at(key).add()
add = gradmesh.function(lambda key: Cell.at(key).add(), where={'host': 'c'})
host = gradmesh.function(lambda x: time.sleep(0.02) or (x, socket.gethostname()), idempotent=True)
hosts, end = set(), None
for expected, (x, name) in enumerate(host.map(itertools.count())):
  assert x == expected
  if name not in hosts:
    hosts.add(name)
    print('result of', name, *([add.remote(key) for key in range(8)] if name == 'c' else []))
  if end is None and os.path.exists('cut'): end = x + 300
  if x == end: break
print('ended')`)
    await program.waitFor(/result of b/)
    await startNode(c, flags(c), { invitedBy: home })
    t.equal((await program.waitFor(/result of c (.*)\n/))[1], '2 2 2 2 2 2 2 2')
    b.powerOff()
    a.write({ 'project/cut': '' })
    t.match(await program.ended, { code: 0, text: /ended\n$/ })
    t.match(await mesh(`call byte-counter/a add '"x"' --deadline 60s`), { code: 0, text: '8\n' })
  })
})
