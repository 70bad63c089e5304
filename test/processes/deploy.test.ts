// starts processes
import { once } from 'node:events'
import { mkdir, mkdtemp, readFile, rm, symlink, writeFile } from 'node:fs/promises'
import { type AddressInfo, createServer } from 'node:net'
import { tmpdir } from 'node:os'
import { join as path } from 'node:path'
import { pathToFileURL } from 'node:url'
import { decode, encode } from '@ipld/dag-cbor'
import t from 'tap'
import { defaultLimits, Sandbox, writeAssets } from '../../actors/sandbox/index.ts'
import { silentLogger, systemClock } from '../../common/index.ts'
import { join, type RunningNode } from '../../index.ts'
import { until } from './cluster.ts'

/** A module with two actors. They have their own validator, so that bundling is fast. */
const counter = (step: number, version = 1) => `
import { actor, call, event, NotFoundError } from 'gradmesh'
import { writeFileSync, readFileSync } from 'node:fs'
import { connect } from 'node:net'
const schema = check => ({ '~standard': { version: 1, vendor: 'test', validate: check } })
const number = schema(value => typeof value === 'number' ? { value } : { issues: [{ message: 'a number is expected' }] })
export const Counter = actor('counter', {
  state: { schema: schema(v => ({ value: { n: v.n ?? 0 } })), version: ${version}, migrations: { 1: old => ({ n: old.n * 100 }) } },
  events: { grown: event() },
  calls: {
    add: call(number, ({ state, emit, key, ...context }, by) => {
      console.log('adding', by)
      return (state.n += ${step} * by)
    }),
    get: ({ state }) => state.n,
    grow: context => context.emit('grown', context.state.n),
    each: async function* ({ state }, n) { for (let i = 0; i < n; i++) yield ++state.n },
    fail: ({ state }) => {
      state.n = 1e9
      throw new NotFoundError('not this time')
    },
    later: context => context.schedule('soon', { after: 1, call: 'add', argument: 1000 }),
    toOther: (context, key) => context.at({ name: 'counter' }, key).call('add', 1),
    toItself: context => context.at({ name: 'counter' }, context.key).call('get'),
    toNode: context => context.at({ name: 'node' }, 'x').call('anything')
  }
})
export const Rogue = actor('rogue', {
  placement: { near: 'counter' },
  calls: {
    fails: () => { throw new RangeError('out of bounds') },
    hello: () => 'hello',
    function: () => () => 1,
    large: () => ['x'.repeat(4e6)],
    spin: () => { for (;;); },
    fill: () => { const all = []; for (;;) all.push(Buffer.alloc(1e6, 1)) },
    exit: () => process.exit(3),
    upTo: async function* (_, n) { for (let i = 0; i < n; i++) yield i },
    sum: async (_, __, input) => { let sum = 0; for await (const x of input) sum += x; return sum },
    sumGivenToOther: (context, list) => context.at({ name: 'rogue' }, 'other').call('sum', null, { input: (async function* () { yield* list })() }),
    sumOfOther: async (context, n) => {
      let sum = 0
      for await (const x of context.at({ name: 'rogue' }, 'other').stream('upTo', n)) sum += x
      return sum
    },
    read: (_, path) => readFileSync(path, 'utf8'),
    scratch: () => { writeFileSync('note', 'mine'); return readFileSync('note', 'utf8') },
    kill: () => process.kill(process.ppid, 'SIGKILL'),
    database: (_, path) => { const { Database } = process.getBuiltinModule('node:sqlite'); return new Database(path) },
    child: () => process.getBuiltinModule('node:child_process').execSync('true'),
    addon: (_, path) => process.dlopen({ exports: {} }, path),
    environment: () => Object.keys(process.env).sort(),
    network: (_, to) => new Promise(answer => connect(to).on('error', e => answer(e.code)).on('connect', () => answer('connected')))
  }
})
`

interface World {
  folder: string
  running: RunningNode[]
  deploy(text: string, options?: Parameters<RunningNode['deploy']>[1]): ReturnType<RunningNode['deploy']>
}
let world: World

t.before(async () => {
  const folder = await mkdtemp(path(tmpdir(), 'gradmesh-deploy-'))
  const running: RunningNode[] = []
  for (let i = 0; i < 3; i++) {
    const invite = running[0] === undefined ? '' : await running[0].invite({ ttl: 600_000 })
    running.push(
      await join({ stateDir: path(folder, String(i)), listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, cpus: 1, invite, allowGrants: true })
    )
  }
  for (const node of running) {
    await until('the nodes to see each other', async () => (await node.status()).members.filter(m => m.state === 'alive').length === 3)
  }
  const file = path(folder, 'counter.ts')
  world = {
    folder,
    running,
    async deploy(text, options) {
      await writeFile(file, text)
      return await running[0]!.deploy(file, options)
    }
  }
})

t.teardown(async () => {
  await Promise.all(world.running.map(node => node.close()))
  await rm(world.folder, { recursive: true, force: true, maxRetries: 10 })
})

const ask = (node: number, address: string, method: string, argument: unknown = null) =>
  world.running[node]!.actors.call(address, method, argument, { deadline: 60_000 })

async function* numbers(count: number) {
  for (let i = 1; i <= count; i++) yield i
}

async function list<T>(items: AsyncIterable<T>): Promise<T[]> {
  const all: T[] = []
  for await (const item of items) all.push(item)
  return all
}

t.test('a module that one node deploys runs on all of them', async t => {
  const deployed = await world.deploy(counter(1))
  t.match(deployed, { names: ['counter', 'rogue'], known: 3, members: 3, warnings: [] })
  t.equal(deployed.holders.length, 3)
  for (const node of [0, 1, 2]) await ask(node, 'counter/a', 'add', 1)
  t.equal(await ask(1, 'counter/a', 'get'), 3)
  await t.rejects(ask(0, 'counter/a', 'fail'), { name: 'NotFoundError', message: 'not this time' })
  t.equal(await ask(2, 'counter/a', 'get'), 3, 'a turn that throws changes nothing')
  t.equal(await ask(0, 'counter/a', 'toOther', 'b'), 1)
  await ask(0, 'counter/later', 'later')
  await until('the timer to fire', async () => (await ask(1, 'counter/later', 'get')) === 1000)
  t.match(await world.running[2]!.actors.actors(), [{ address: 'counter/a', version: deployed.version, epoch: 1 }, {}, {}])
  const lines = await list(world.running[1]!.actors.logs('counter/a'))
  t.same(
    lines.map(l => l.text),
    ['adding 1', 'adding 1', 'adding 1']
  )
})

t.test('streams work in both directions, and events are delivered', async t => {
  const rogue = world.running[1]!.at({ name: 'rogue' } as any, 'streams')
  t.same(await list(rogue.stream('upTo' as never, 4 as never)), [0, 1, 2, 3])
  const [first] = [rogue.stream('upTo' as never, 1e9 as never)[Symbol.asyncIterator]()]
  t.same(await first.next(), { done: false, value: 0 })
  await first.return?.()
  t.equal(await rogue.call('sumOfOther' as never, 5 as never), 10)
  t.equal(await rogue.call('sum' as never, null as never, { input: numbers(4) } as never), 10)
  t.equal(await rogue.call('sumGivenToOther' as never, [1, 2, 3] as never), 6)
  const events = await world.running[2]!.at({ name: 'counter' } as any, 'a').subscribe('grown')
  const next = events.withTrace()[Symbol.asyncIterator]().next()
  const trace = { traceparent: '00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01' }
  await world.running[0]!.at({ name: 'counter' } as any, 'a').call('grow' as never, null as never, { trace } as never)
  t.same(await next, { done: false, value: { value: 3, trace } })
  const streamed = world.running[2]!.at({ name: 'counter' } as any, 'streamed')
  t.same(await list(streamed.stream('each' as never, 2 as never)), [1, 2])
  // This ends the process that hosts both actors.
  await t.rejects(ask(0, 'rogue/streamed', 'exit'), { name: 'OutcomeUnknownError' })
  t.equal(await ask(0, 'counter/streamed', 'get'), 2, 'what a stream has changed is kept')
})

t.test('an invalid call gives a typed error, and nothing crashes', async t => {
  await t.rejects(ask(0, 'nobody/a', 'get'), { name: 'NotFoundError', message: /neither registered .* nor deployed/ })
  await t.rejects(ask(1, 'counter/a', 'absent'), { name: 'NotFoundError', message: /no method "absent"/ })
  await t.rejects(ask(1, 'counter/a', 'add', 'much'), { name: 'InvalidParametersError', message: /a number is expected/ })
  await t.rejects(
    ask(1, 'counter/a', 'add', () => 1),
    { name: 'InvalidParametersError', message: /is not serializable/ }
  )
  await t.rejects(ask(1, 'rogue/a', 'hello', ['x'.repeat(4e6)]), { name: 'TooLargeError' })
  await t.rejects(ask(1, 'rogue/a', 'function'), { name: 'ActorError', message: /is not serializable/ })
  await t.rejects(ask(1, 'rogue/a', 'large'), { name: 'TooLargeError', message: /result of rogue\/a.large may hold/ })
  await t.rejects(ask(1, 'counter/a', 'toItself'), { name: 'DeadlockError' })
  await t.rejects(ask(1, 'counter/a', 'toNode'), { name: 'AdmissionError', message: /nodes' own/ })
  await t.rejects(world.deploy('export const nothing = 1'), { name: 'InvalidParametersError', message: /exports no actor/ })
  await t.rejects(world.deploy('throw new Error("at once")'), { name: 'InvalidParametersError', message: /cannot be loaded: at once/ })
  await t.rejects(world.deploy(counter(1), { api: 99 }), { name: 'VersionError', message: /update gradmesh/ })
  await t.rejects(world.deploy(counter(1), { name: 'two' }), { name: 'InvalidParametersError', message: /counter, rogue/ })
  const single = (name: string) => `import { actor } from 'gradmesh'\nexport const A = actor('${name}', { calls: {} })`
  await t.rejects(world.deploy(single('job')), { name: 'InvalidParametersError', message: /this node's own program/ })
  await t.rejects(ask(1, 'rogue/a', 'fails'), { name: 'ActorError', message: 'rogue/a.fails threw RangeError: out of bounds' })
  await t.rejects(world.running[0]!.at({ name: 'counter' } as any, 'a').subscribe('absent'), { name: 'NotFoundError' })
  t.equal(await ask(1, 'rogue/a', 'hello'), 'hello')
  const homes = (await world.running[0]!.actors.actors()).filter(a => a.address.endsWith('/a')).map(a => a.node)
  t.equal(homes.length, 2)
  t.equal(new Set(homes).size, 1, 'the one that is placed near the other')
})

t.test('a bundle with bad code or a bad signature runs nowhere, its callers get an error, and the nodes survive', async t => {
  const spoil = async (name: string, file: string, change: (bytes: Uint8Array) => Uint8Array) => {
    const { version } = await world.deploy(
      `import { actor } from 'gradmesh'\nexport const A = actor('${name}', { calls: { hello: () => 1 } })`
    )
    for (const node of ['0', '1', '2']) {
      const kept = path(world.folder, node, 'code', 'bundles', version, file)
      await writeFile(kept, change(await readFile(kept)))
    }
  }
  await spoil('changed', 'bundle.mjs', code => Buffer.concat([code, Buffer.from('\n')]))
  await t.rejects(ask(1, 'changed/a', 'hello'), { name: 'MalformedError', message: /its code is/ })
  await spoil('forged', 'manifest.cbor', envelope => {
    const signed = decode(envelope) as { signature: Uint8Array }
    return encode({ ...signed, signature: signed.signature.map(byte => byte ^ 1) })
  })
  await t.rejects(ask(1, 'forged/a', 'hello'), { name: 'AdmissionError', message: /signature .* is wrong/ })
  t.equal(await ask(1, 'rogue/a', 'hello'), 'hello')
})

t.test('a process is confined to its scratch folder', async t => {
  const key = path(world.folder, '0', 'control.token')
  const denied = { message: /the policy denies|a deployed actor has no|not a constructor/ }
  await t.rejects(ask(0, 'rogue/a', 'read', key), denied)
  await t.rejects(ask(0, 'rogue/a', 'kill'), denied)
  await t.rejects(ask(0, 'rogue/a', 'database', path(world.folder, 'made.sqlite')), denied)
  await t.rejects(ask(0, 'rogue/a', 'child'), denied)
  t.equal(await ask(0, 'rogue/a', 'scratch'), 'mine')
  t.same(await ask(0, 'rogue/a', 'environment'), ['HOME', 'TMPDIR', 'TZ'])
  const host = '127.0.0.1'
  const servers = [createServer().listen(0, host), createServer().listen(path(world.folder, 'service.sock'))]
  await Promise.all(servers.map(server => once(server, 'listening')))
  const ways = [{ host, port: (servers[0]!.address() as AddressInfo).port }, { path: servers[1]!.address() }]
  for (const way of ways) t.not(await ask(0, 'rogue/a', 'network', way).catch(error => error.name), 'connected')
  await world.running[0]!.actors.policy({ stall: 0.8, memory: 160, network: ['counter', 'rogue'] })
  await world.deploy(counter(1).replace("hello'", "hello again'"), { now: true })
  for (const way of ways) t.equal(await ask(0, 'rogue/a', 'network', way), 'connected', 'unless the policy grants it')
  for (const server of servers) server.close()
})

t.test('a grant does not hold on a node that has not agreed to it', async t => {
  const folder = await mkdtemp(path(world.folder, 'unwilling-'))
  const node = await join({ stateDir: path(folder, 'node'), listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, cpus: 1 })
  t.teardown(() => node.close())
  const file = path(folder, 'reader.ts')
  const reads = `read: () => readFileSync(${JSON.stringify(file)}, 'utf8'), run: () => String(execSync('echo ran'))`
  const imports = "import { actor } from 'gradmesh'; import { readFileSync } from 'node:fs'; import { execSync } from 'node:child_process'"
  await writeFile(file, `${imports}; export const Reader = actor('reader', { calls: { ${reads} } })`)
  await node.deploy(file)
  await node.actors.policy({ read: [{ name: 'reader', path: file }], childProcesses: ['reader'] })
  for (const method of ['read', 'run'])
    await t.rejects(node.actors.call('reader/a', method), { message: /start the node with --allow-grants/ })
})

t.test("the policy grants files, child processes and addons, but never the node's own folder", async t => {
  const at = (...names: string[]) => path(world.folder, ...names)
  for (const name of ['in', 'out']) await mkdir(at(name))
  await writeFile(at('in', 'text'), 'given')
  await symlink(world.folder, at('link'))
  const name = 'trusted'
  const read = [at('in'), at(), at('link'), at('absent'), '/proc'].map(path => ({ name, path }))
  await world.running[0]!.actors.policy({ read, write: [{ name, path: at('out') }], childProcesses: [name], addons: [name] })
  for (const node of world.running) await until('the policy to spread', async () => (await node.actors.policy()).addons.length > 0)
  await world.deploy(`
    import { actor } from 'gradmesh'
    import { spawn } from 'node:child_process'
    import { readFileSync, writeFileSync } from 'node:fs'
    export const Trusted = actor('trusted', { calls: {
      copy: (_, [from, to]) => writeFileSync(to, readFileSync(from)),
      addon: (_, path) => process.dlopen({ exports: {} }, path),
      child: () => spawn('sleep', ['600'], { stdio: 'inherit' }).pid,
      exit: () => process.exit(3)
    } })`)
  const copy = (from: string, to: string) => ask(0, 'trusted/a', 'copy', [from, to])
  await copy(at('in', 'text'), at('out', 'text'))
  t.equal(await readFile(at('out', 'text'), 'utf8'), 'given')
  await t.rejects(copy(at('out', 'text'), at('in', 'text')), { message: /the policy denies/ })
  for (const way of [at(), at('link'), `/proc/self/root${at()}`]) {
    await t.rejects(copy(path(way, '0', 'control.token'), at('out', 'token')), { message: /the policy denies/ })
  }
  const lines = await list(world.running[0]!.actors.logs('trusted/a'))
  t.equal(lines.filter(({ text }) => text.includes('is not granted on this node')).length, 4, 'each path that is withheld is named')
  await t.rejects(ask(0, 'trusted/a', 'addon', at('in', 'text')), { message: /file too short/ }, "it is the system's loader that answers")
  await t.rejects(ask(0, 'rogue/a', 'addon', at('in', 'text')), { message: /the policy grants it none/ })
  const child = await ask(0, 'trusted/a', 'child')
  const command = () => readFile(`/proc/${child}/cmdline`, 'utf8').catch(() => '')
  await until('its child to run', async () => (await command()).startsWith('sleep'))
  await t.rejects(ask(0, 'trusted/a', 'exit'), { name: 'OutcomeUnknownError' })
  await until('its child to end with it', async () => (await command()) === '')
})

t.test('variables reach a running actor on every node, and a secret is shown to nobody else', async t => {
  const { actors } = world.running[0]!
  await world.deploy(`
    import { actor } from 'gradmesh'
    export const Mailer = actor('mailer', { calls: { read: (_, name) => (console.log('it is', process.env[name]), process.env[name] ?? null) } })`)
  t.equal(await ask(1, 'mailer/a', 'read', 'HOST'), null)
  const host = { name: 'mailer', variable: 'HOST', value: 'mail.example.com' }
  const password = { name: 'mailer', variable: 'PASSWORD', secret: true }
  t.same((await actors.policy({ env: [{ ...password, value: 'xyzzy' }, host] })).env, [host, password])
  await until('the actor to restart', async () => (await ask(1, 'mailer/a', 'read', 'HOST')) === host.value)
  t.same((await actors.policy(await world.running[2]!.actors.policy())).env, [host, password], 'a policy can be written back')
  t.equal(await ask(2, 'mailer/a', 'read', 'PASSWORD'), 'xyzzy')
  t.same(await ask(0, 'rogue/a', 'environment'), ['HOME', 'TMPDIR', 'TZ'], 'other actors do not get them')
  const logged = async () => (await list(actors.logs('mailer/a'))).map(({ text }) => text).join('\n')
  await until('the log line', async () => (await logged()).includes('it is (secret)'))
  t.notMatch(await logged(), 'xyzzy')
  await t.rejects(actors.policy({ env: [{ ...host, variable: 'PATH' }] }), { exitCode: 2, message: /the sandbox sets/ })
  await t.rejects(actors.policy({ env: [{ ...host, value: 'x'.repeat(40_000) }] }), { exitCode: 2, message: /together may have/ })
  t.notOk('env' in (await actors.policy({ env: [host, password].map(variable => ({ ...variable, value: null })) })))
})

t.test('an actor that never yields, allocates endlessly or exits ends only its own process', async t => {
  t.equal(await ask(2, 'rogue/a', 'hello'), 'hello again')
  await t.rejects(ask(0, 'rogue/a', 'spin'), { name: 'OutcomeUnknownError', message: /computed for 0.8 s without yielding/ })
  await t.rejects(ask(1, 'rogue/b', 'fill'), { name: 'OutcomeUnknownError', message: /MiB of memory|memory/ })
  await t.rejects(ask(2, 'rogue/c', 'exit'), { name: 'OutcomeUnknownError', message: /exit code 3/ })
  t.equal(await ask(0, 'counter/a', 'get'), 3, 'what was kept is kept')
  t.equal(await ask(0, 'rogue/d', 'hello'), 'hello again')
})

t.test('a process whose actors are idle is not killed for its age', async t => {
  const folder = path(world.folder, 'aged')
  const assets = await writeAssets(folder)
  const file = path(folder, 'idle.mjs')
  await writeFile(file, "import { actor } from 'gradmesh'\nexport const Idle = actor('idle', { calls: {} })\n")
  let later = 0
  let limits = defaultLimits
  const sandbox = new Sandbox({
    name: 'idle',
    bundle: { url: pathToFileURL(file).href, read: folder },
    assets,
    scratch: path(folder, 'scratch'),
    limits: () => limits,
    self: 'this node',
    clock: { ...systemClock, now: () => systemClock.now() + later },
    logger: silentLogger,
    checkCall: () => {},
    onLine: () => {}
  })
  t.teardown(() => sandbox.stop())
  await sandbox.describe()
  const { pid } = sandbox
  later = 3_600_000
  const { usage } = sandbox
  await until('it to be looked at', () => sandbox.usage !== usage || undefined)
  await sandbox.describe()
  t.equal(sandbox.pid, pid)
  limits = { ...defaultLimits, memory: 512 * 1048576 }
  process.kill(pid!, 'SIGKILL')
  await until('its end', () => sandbox.pid !== pid || undefined)
  await sandbox.describe()
  t.same(sandbox.limits, limits, 'the next one may use what the policy says then')
})

t.test('versions can be rolled out, rolled back and removed', async t => {
  const version = async () => (await world.running[1]!.actors.actors()).find(a => a.address === 'counter/a')?.version
  const before = await version()
  const deployed = await world.deploy(counter(10, 2))
  t.equal(await ask(0, 'counter/a', 'add', 1), 4, 'an active one stays what it is')
  t.equal(await version(), before)
  t.equal(await ask(0, 'counter/new', 'add', 1), 10)
  await world.deploy(counter(10, 2), { now: true })
  t.equal(await ask(1, 'counter/a', 'add', 1), 410, 'its state has moved on')
  t.equal(await version(), deployed.version)
  t.match(await world.running[2]!.actors.rollBack('counter', { now: true }), { warnings: [/had version 2 and this code knows 1/] })
  await t.rejects(ask(0, 'counter/a', 'get'), { name: 'VersionError', message: /deploy the newer code again/ })
  t.equal(await ask(0, 'counter/b', 'add', 1), 2, 'an actor that the newer code never ran keeps its state')
  await world.running[1]!.actors.rollBack('counter', { to: deployed.version.slice(-8), now: true })
  t.equal(await ask(0, 'counter/a', 'get'), 410)
  await world.running[1]!.actors.undeploy('counter')
  for (const node of [0, 1, 2]) await t.rejects(ask(node, 'counter/a', 'get'), { name: 'NotFoundError' })
  t.equal(await ask(0, 'rogue/d', 'hello'), 'hello', 'the other name of the bundle stays')
  await world.running[2]!.actors.rollBack('counter')
  t.equal(await ask(0, 'counter/a', 'get'), 410, 'and what they kept is found again')
})

t.test('an actor fails over when its node is gone', async t => {
  const { node } = (await world.running[0]!.actors.actors()).find(a => a.address === 'counter/a')!
  const gone = world.running.findIndex(n => n.peer === node)
  await world.running[gone]!.close()
  const left = (gone + 1) % 3
  const value = await until('another node to take over', () => ask(left, 'counter/a', 'get').catch(() => undefined))
  t.equal(value, 410)
  t.notOk((await world.running[left]!.actors.processes()).some(p => p.node === node))
})
