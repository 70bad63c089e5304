import { existsSync, mkdirSync, statSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { AdmissionError, InvalidParametersError } from '../../common/index.ts'
import type { StartNodeOptions } from '../../node/service-types.ts'
import { type FakeInit, FakeNode } from './fake-node.ts'
import { TestWorld } from './world.ts'

function joining(t: Test, init: Omit<FakeInit, 'stateDir'> = {}, stateDir = 'gradmesh/node') {
  const world = new TestWorld()
  t.teardown(() => world.close())
  const node = new FakeNode({ ...init, stateDir: join(world.folder, stateDir) })
  const seen: { options?: StartNodeOptions } = {}
  world.startNode = async options => {
    seen.options = options
    return node
  }
  return { world, node, seen, socket: join(node.stateDir, 'control.sock') }
}

t.test('the first node creates a mesh, prints an invite and answers commands until Ctrl-C', async t => {
  const { world, node, socket } = joining(t)
  const done = world.mesh('join', '--cpus', '1')
  await world.stdout.shows('join from elsewhere')
  t.same(world.stdout.lines, [
    "this machine's node has created a mesh",
    'listens on TCP port 4001',
    'trains on cpu Processor',
    'join from elsewhere, within 24 hours: GRADMESH_INVITE=invite-86400000 npx mesh join'
  ])
  t.equal(statSync(socket).mode & 0o777, 0o600)
  t.equal(await world.mesh('jobs'), 0)
  world.interrupt()
  t.equal(await done, 130)
  t.same(node.calls, ['close'])
  t.equal(existsSync(socket), false)
})

t.test('the command for other machines repeats --python', async t => {
  const cases = [
    [['--python'], { GRADMESH_OWN_PYTHON: '/opt/venv/bin/python' }, 'mesh join --python --invite invite-86400000'],
    [['--python', 'my env/bin/python'], {}, "GRADMESH_INVITE=invite-86400000 npx mesh join --python 'my env/bin/python'"]
  ] as const
  for (const [flags, env, command] of cases) {
    const { world } = joining(t)
    Object.assign(world.env, env)
    const done = world.mesh('join', ...flags)
    await world.stdout.shows('join from elsewhere')
    t.equal(world.stdout.lines.at(-1), `join from elsewhere, within 24 hours: ${command}`)
    world.interrupt()
    await done
  }
})

t.test('a node that a service manager stops exits successfully, unless its shutdown is interrupted', async t => {
  const { world, node } = joining(t)
  const done = world.mesh('join')
  await world.stdout.shows('join from elsewhere')
  world.interrupt('SIGTERM')
  t.equal(await done, 0)
  t.same(node.calls, ['close'])
  const stuck = joining(t)
  const cut = stuck.world.mesh('join')
  await stuck.world.stdout.shows('join from elsewhere')
  stuck.node.close = () => new Promise(() => {})
  for (const _ of [1, 2]) stuck.world.interrupt('SIGTERM')
  t.equal(await cut, 130)
})

t.test('flags reach the node', async t => {
  const { world, seen } = joining(t)
  const args = ['--gpus', '2', '--invite', 'T', '--key', 'k', '--peer', '/ip4/1.2.3.4/tcp/1', '--peer', '/ip4/1.2.3.4/tcp/2', '--no-mdns']
  args.push(
    '--listen',
    '/ip4/0.0.0.0/tcp/4001',
    '--announce',
    '/ip4/203.0.113.7/tcp/4001',
    '--label',
    'a=1',
    '--label',
    'b=2',
    '--data-root',
    'd',
    '--state-dir',
    's',
    '--bulk-ports',
    '5000-5010'
  )
  const done = world.mesh('join', ...args)
  await world.stdout.shows('join from elsewhere')
  t.match(seen.options, {
    gpus: 2,
    cpus: undefined,
    invite: 'T',
    keyFile: join(world.folder, 'k'),
    peers: ['/ip4/1.2.3.4/tcp/1', '/ip4/1.2.3.4/tcp/2'],
    listen: ['/ip4/0.0.0.0/tcp/4001'],
    announce: ['/ip4/203.0.113.7/tcp/4001'],
    labels: { a: '1', b: '2' },
    dataRoots: [join(world.folder, 'd')],
    stateDir: join(world.folder, 's'),
    bulkPorts: [5000, 5010],
    mdns: false
  })
  world.interrupt()
  await done
})

t.test('an invite can come from the environment, and the command line takes precedence', async t => {
  for (const [args, invite] of [
    [[], 'E'],
    [['--invite', 'T'], 'T']
  ] as const) {
    const { world, seen } = joining(t)
    world.env['GRADMESH_INVITE'] = 'E'
    const done = world.mesh('join', ...args)
    await world.stdout.shows('join from elsewhere')
    t.equal(seen.options?.invite, invite)
    world.interrupt()
    await done
  }
})

t.test('a second node on the machine prints its name, and a node that joined prints no invite', async t => {
  const { world } = joining(t, { founded: false, taken: ['node'], warnings: ['another mesh is on this network'] }, 'gradmesh/node-1')
  const done = world.mesh('join')
  await world.stderr.shows('another mesh')
  t.equal(world.stdout.lines[0], 'this node is called node-1, beside node on this machine')
  t.match(world.stdout.lines[1], /has joined the mesh/)
  t.notMatch(world.stdout.text, /--invite|GRADMESH_INVITE/)
  t.equal(world.stdout.lines.at(-1), 'npx mesh invite prints an invite for others')
  t.equal(world.stderr.text, 'warning: another mesh is on this network\n')
  world.interrupt()
  t.equal(await done, 130)
})

t.test('a node that has reached no member says what it waits for, and says when it has joined', async t => {
  const { world, node } = joining(t, { founded: false })
  const status = await node.status()
  let waiting = true
  node.status = async () => ({ ...status, waiting, members: status.members.filter(member => member.self || !waiting) })
  const done = world.mesh('join', '--key', 'k', '--peer', '/ip4/10.0.0.2/tcp/4001')
  await world.stdout.shows('prints an invite')
  t.notMatch(world.stdout.text, /has joined/)
  t.match(world.stdout.lines, [
    /^this machine's node is waiting for other members of mesh zMesh/,
    /dials \/ip4\/10.0.0.2\/tcp\/4001 and searches .* mDNS/
  ])
  waiting = false
  await world.stdout.shows("this machine's node has joined the mesh with beta (10.0.0.2)")
  world.interrupt()
  t.equal(await done, 130)
})

t.test('with --json, everything is printed as one record', async t => {
  const { world, node } = joining(t)
  const done = world.mesh('join', '--json')
  await world.stdout.shows('\n')
  t.match(world.stdout.records, [
    { type: 'joined', node: 'node', stateDir: node.stateDir, taken: [], founded: true, mesh: 'zMesh', invite: 'invite-86400000' }
  ])
  world.interrupt()
  await done
})

t.test('mesh leave stops the node with exit code 0', async t => {
  const { world, node } = joining(t)
  const done = world.mesh('join')
  await world.stdout.shows('join from elsewhere')
  t.equal(await world.mesh('leave'), 0)
  t.equal(await done, 0)
  t.same(node.calls, ['leave', 'close'])
})

t.test('mesh leave ignores the trainers of a running mesh train', async t => {
  const world = new TestWorld()
  t.teardown(() => world.close())
  const node = await world.node('embedded-0000-1')
  t.equal(await world.mesh('status'), 0)
  t.not(await world.mesh('leave'), 0)
  t.match(world.stderr.text, /^error: no node runs on this machine/)
  t.same(node.calls, [])
})

t.test('a node that cannot start prints one line and exits with code 2', async t => {
  const failures = [
    new InvalidParametersError('--gpus 2, but nvidia-smi sees none; train on CPUs with --cpus 1'),
    new AdmissionError('the invite expired at 12:00; ask a member for a new one')
  ]
  for (const failure of failures) {
    const { world } = joining(t)
    world.startNode = async () => {
      throw failure
    }
    t.equal(await world.mesh('join'), 2)
    t.equal(world.stderr.text, `error: ${failure.message}\n`)
  }
})

t.test('Ctrl-C during startup exits immediately', async t => {
  const { world } = joining(t)
  const { promise: asked, resolve } = Promise.withResolvers<void>()
  world.startNode = () => {
    resolve()
    return new Promise(() => {})
  }
  const done = world.mesh('join')
  await asked
  world.interrupt()
  t.equal(await done, 130)
})

t.test('if no mesh is specified, a node asks the nodes on this machine for an invite', async t => {
  const { world, seen } = joining(t)
  const done = world.mesh('join')
  await world.stdout.shows('join from elsewhere')
  t.equal(await seen.options!.neighbour!(true), 'invite-600000')
  t.match(world.stdout.lines.at(-1), /^joining the mesh that already runs on this machine; .* --new-mesh to create a separate one$/)
  world.interrupt()
  await done
  const alone = joining(t)
  const other = alone.world.mesh('join', '--new-mesh')
  await alone.world.stdout.shows('join from elsewhere')
  t.equal(alone.seen.options!.neighbour, undefined)
  alone.world.interrupt()
  await other
})

/** Runs `mesh join` until its node has started, and returns the node's options. */
async function optionsOf({ world, seen }: ReturnType<typeof joining>, ...args: string[]): Promise<StartNodeOptions | undefined> {
  const done = world.mesh('join', ...args)
  await world.stdout.shows('invite')
  world.interrupt()
  await done
  return seen.options
}

t.test('flags take precedence over the environment, and the environment over the configuration file', async t => {
  const started = joining(t)
  const { folder, env } = started.world
  const lines = ['gpus: 4', 'threads: 3', 'key: mesh.key', 'python: python3', 'mdns: no', 'bulk-ports: 5000-5010', 'fabric: [shm]']
  lines.push('label: { cuda: 12.10 }', 'data-root: [data, "s3://bucket/a"]', 'listen: /ip4/0.0.0.0/tcp/1', 'json: true')
  mkdirSync(join(folder, 'etc'))
  writeFileSync(join(folder, 'etc/node.yaml'), Buffer.from(`\ufeff${lines.join('\r\n')}`, 'utf16le'))
  Object.assign(env, {
    GRADMESH_CONFIG: 'etc/node.yaml',
    GRADMESH_CPUS: '2',
    GRADMESH_THREADS: '2',
    GRADMESH_KEY: '',
    GRADMESH_STATE_DIR: 'state',
    GRADMESH_LISTEN: '/ip4/0.0.0.0/tcp/2, /ip6/::/tcp/2'
  })
  t.hasStrict(await optionsOf(started, '--threads', '1'), {
    gpus: undefined,
    cpus: 2,
    threads: 1,
    keyFile: join(folder, 'etc/mesh.key'),
    stateDir: join(folder, 'state'),
    python: 'python3',
    mdns: false,
    bulkPorts: [5000, 5010],
    fabrics: ['shm', 'stream'],
    labels: { cuda: '12.10' },
    dataRoots: [join(folder, 'etc/data'), 's3://bucket/a'],
    listen: ['/ip4/0.0.0.0/tcp/2', '/ip6/::/tcp/2']
  })
  t.equal(JSON.parse(started.world.stdout.lines[0]).type, 'joined')
})

t.test('a configuration file in UTF-16 needs no byte order mark', async t => {
  for (const bytes of [Buffer.from('cpus: 3', 'utf16le'), Buffer.from('cpus: 3', 'utf16le').swap16()]) {
    const started = joining(t)
    writeFileSync(join(started.world.folder, 'node.yaml'), bytes)
    t.hasStrict(await optionsOf(started, '--config', 'node.yaml'), { cpus: 3 })
  }
})

t.test('a negative switch has two variables, and GRADMESH_PYTHON does not let a node run PyTorch jobs', async t => {
  for (const [env, expected] of [
    [
      { GRADMESH_MDNS: '0', GRADMESH_PYTHON: 'python3' },
      { mdns: false, python: undefined }
    ],
    [
      { GRADMESH_NO_MDNS: 'true', GRADMESH_JOIN_PYTHON: 'python3' },
      { mdns: false, python: 'python3' }
    ],
    [{ GRADMESH_NO_MDNS: '0' }, { mdns: true }]
  ]) {
    const started = joining(t)
    Object.assign(started.world.env, env)
    t.hasStrict(await optionsOf(started), expected)
  }
})

t.test('an invalid configuration file, key or value is reported in one line with exit code 2', async t => {
  const cases: [string | Buffer | undefined, RegExp, NodeJS.ProcessEnv?][] = [
    [undefined, /cannot read the configuration file .*node.yaml: it does not exist/],
    [Buffer.from('label: a=\xe9', 'latin1'), /it is not UTF-8 text/],
    ['gpus: [1', /node.yaml:1: the configuration file is not valid YAML/],
    ['gpus: 1\ngpus: 2', /node.yaml:2: .*must be unique/],
    ['secret', /node.yaml is not a configuration file: it must have lines such as 'gpus: 4'$/],
    ['cpus: 1\nstate_dir: a', /node.yaml:2: unknown key 'state_dir'; did you mean 'state-dir'/],
    ['config: other.yaml', /unknown key 'config'/],
    ['key:', /node.yaml:1: key has no value/],
    ['gpus: [1, 2]', /gpus takes a plain value/],
    ['gpus: many', /node.yaml:1: gpus takes a whole number from 0 to 1024, not 'many'/],
    ['gpus: 1\ncpus: 1', /cannot be combined/],
    ['# empty', /GRADMESH_MDNS takes true, false, 1 or 0, not 'maybe'/, { GRADMESH_MDNS: 'maybe' }],
    ['', /GRADMESH_LABEL takes key=value, not 'b'/, { GRADMESH_LABEL: 'a=1,b' }]
  ]
  for (const [contents, message, env] of cases) {
    const { world, seen } = joining(t)
    if (contents !== undefined) writeFileSync(join(world.folder, 'node.yaml'), contents)
    Object.assign(world.env, env)
    t.equal(await world.mesh('join', '--config', 'node.yaml'), 2)
    t.match(world.stderr.lines, { length: 1, 0: message })
    t.equal(seen.options, undefined)
  }
})

t.test('a node that creates a mesh in a folder of its own says how to join another one instead', async t => {
  for (const flags of [[], ['--new-mesh']]) {
    const { world } = joining(t)
    const done = world.mesh('join', '--state-dir', 'second', ...flags)
    await world.stdout.shows('join from elsewhere')
    t.equal(/with --state-dir does not join other nodes .* --invite/.test(world.stdout.text), flags.length === 0)
    world.interrupt()
    await done
  }
})

t.test('--stop signals no process unless it is certain which one is meant', async t => {
  const { world } = joining(t)
  const refuses = async (message: RegExp, ...args: string[]) => {
    t.equal(await world.mesh('join', '--stop', ...args), 2)
    t.match(world.stderr.lines.at(-1), message)
  }
  await refuses(/no node runs on this machine/)
  await world.node('node')
  await world.node('node-1')
  await refuses(/several nodes run on this machine \(node, node-1\)/)
  await refuses(/no node called 'other'/, 'other')
  await refuses(/takes the name of a node/, '')
  // Like a node in a container, this one reports the id of a process that does not hold its state folder.
  if (process.platform === 'linux') await refuses(/runs in another container/, 'node-1')
})
