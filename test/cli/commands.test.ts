// starts processes
import { existsSync, mkdirSync, readdirSync, readFileSync, statSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { run } from '../../cli/program.ts'
import { DRAINING } from '../../common/labels.ts'
import { version } from '../../jobs/version.ts'
import { jobSpec } from '../../library/job-spec.ts'
import type { MemberStatus } from '../../node/service-types.ts'
import { embedder, goodFiles, goodRun } from './fake-node.ts'
import { TestWorld } from './world.ts'

const actorCommands = ['deploy', 'call', 'actors', 'ps', 'top', 'undeploy', 'erase', 'policy']
const commands = [
  'join',
  'train',
  'status',
  'jobs',
  'logs',
  'stop',
  'fetch',
  'pin',
  'unpin',
  'rm',
  'retention',
  'invite',
  'key',
  'leave',
  'revoke',
  'recover',
  'sweep',
  'compare',
  'model',
  'simulate',
  'doctor',
  ...actorCommands
]
/** Commands that only hold others. */
const groups = ['key', 'model']
const spec = jobSpec({ model: 'lenet', data: 'digits' }, '/')

function world(t: Test, terminal = {}): TestWorld {
  const world = new TestWorld(terminal)
  t.teardown(() => world.close())
  return world
}

/** A machine with a node that has one job. */
async function working(t: Test, events = goodRun()) {
  const w = world(t)
  const node = await w.node('node', { events, files: goodFiles })
  await node.submit(spec)
  return { w, node }
}

t.test('every command has help on stdout, exit 0', async t => {
  for (const command of commands) {
    const w = world(t)
    t.equal(await w.mesh(command, '--help'), 0)
    t.match(w.stdout.text, new RegExp(`^Usage: mesh ${command}`))
    t.equal(w.stderr.text, '')
    if (!groups.includes(command)) t.match(w.stdout.text, /--json/)
  }
  const w = world(t)
  t.equal(await w.mesh('--help', '--all'), 0)
  for (const command of commands) t.match(w.stdout.text, new RegExp(`^  ${command}`, 'm'))
})

t.test('no command shows the help on stderr, exit 2', async t => {
  const w = world(t)
  t.equal(await w.mesh(), 2)
  t.equal(w.stdout.text, '')
  t.match(w.stderr.text, /^Usage: mesh /)
})

t.test('the version', async t => {
  const w = world(t)
  t.equal(await w.mesh('--version'), 0)
  t.equal(w.stdout.text, `${version}\n`)
  t.match(version, /^\d+\.\d+\.\d+/)
})

t.test('wrong use is one line and exit 2', async t => {
  const cases: [string[], RegExp][] = [
    [['trian'], /unknown command 'trian' \(Did you mean train\?\)/],
    [['status', '--frob'], /unknown option '--frob'/],
    [['logs'], /missing required argument 'job\|actor'/],
    [['call', 'counter/a', 'add', '{by'], /is not JSON/],
    [['deploy'], /give a module to deploy, or --rollback/],
    [['deploy', 'a.ts', '--to', 'abcdef'], /--to requires --rollback/],
    [['policy', '--memory', '1'], /--memory takes a whole number/],
    [['fetch', 'job-1'], /required option '--out/],
    [['invite', '--ttl', 'soon'], /--ttl takes a time/],
    [['join', '--gpus', '1', '--cpus', '1'], /give one of them/],
    [['join', '--gpus', 'x'], /--gpus takes a whole number/],
    [['join', '--peer', 'localhost:0'], /--peer takes HOST, HOST:PORT or a multiaddr/],
    [['join', '--label', 'x'], /--label takes key=value/],
    [['join', '--bulk-ports', '9-1'], /--bulk-ports takes ports/]
  ]
  for (const [args, message] of cases) {
    const w = world(t)
    t.equal(await w.mesh(...args), 2, args.join(' '))
    t.match(w.stderr.text, message)
    t.equal(w.stderr.lines.length, 1)
    t.equal(w.stdout.text, '')
  }
})

t.test('without a node, commands that need one say how to start it', async t => {
  for (const args of [
    ['status'],
    ['jobs'],
    ['logs', 'j'],
    ['stop', 'j'],
    ['fetch', 'j', '--out', 'o'],
    ['invite'],
    ['leave'],
    ['revoke', 'x'],
    ['recover', 'counter/a']
  ]) {
    const w = world(t)
    t.equal(await w.mesh(...args), 2)
    t.equal(
      w.stderr.text,
      'error: no node runs on this machine; start one with npx mesh join, or pass --node DIR for a node that was started with --state-dir DIR\n'
    )
  }
})

t.test('status shows members, devices, trainers and jobs', async t => {
  const { w, node } = await working(t)
  t.equal(await w.mesh('status'), 0)
  t.same(w.stdout.lines, [
    'JOB    NAME             STATE    EPOCH  STEP  LOSS    ACCURACY  SAMPLES/S',
    'job-1  lenet on digits  running  1/3    17    0.5000  97.31 %   2,345',
    '  trainers: 1/all  priority: 5  device time: 90 s',
    '  machines: alpha (10.0.0.1)',
    '',
    'the node on alpha (10.0.0.1), release 0.2.0',
    'mesh zMesh',
    'listening on /ip4/127.0.0.1/tcp/4001',
    'event loop delay (2 min): median 1.0 ms, p99 2.5 ms, max 11.0 ms',
    '',
    'HOST              STATE         RELEASE  DEVICES',
    'alpha (10.0.0.1)  alive (self)  0.2.0    2 × cpu Processor 8.0 GB (cpu)',
    '  fabrics: tcp eth0  labels: room=attic',
    'beta (10.0.0.2)   alive         0.2.0    2 × cpu Processor 8.0 GB (cpu)',
    '  fabrics: tcp eth0',
    '',
    'TRAINER OF  SLOT   PROCESS  STATE    STEP  CHANNELS  DELAY P99',
    'job-1       cpu-0  4242     running  17    1 shm     3.3 ms'
  ])
  w.stdout.text = ''
  t.equal(await w.mesh('status', '--json', '--node', 'node'), 0)
  t.same(w.stdout.records, [{ type: 'status', ...(await node.status()) }])
})

t.test('a job that ended at its last step shows its last epoch, and no trainers', async t => {
  const { w, node } = await working(t)
  const status = await node.status()
  const [job] = status.jobs
  status.jobs = [{ ...job, state: 'done', finished: 1, epoch: 1, step: 8, spec: { ...job.spec, epochs: 1, steps: 8 } }]
  node.status = async () => status
  t.equal(await w.mesh('status'), 0)
  t.match(w.stdout.text, /done +1 +8\/8 /)
  t.notMatch(w.stdout.text, '/all')
})

t.test('status fits 80 columns with long names, and points out a mix of releases and a wrong clock', async t => {
  const { w, node } = await working(t)
  const status = await node.status()
  const host = 'ip-172-31-22-101.us-west-2.compute.internal (172.31.22.101)'
  Object.assign(status.members[1]!, { host, release: '0.10.0', labels: { zone: 'z'.repeat(100) } })
  status.members.push({ ...status.members[0]!, self: false, host: 'old', state: 'dead', release: '0.0.1' })
  status.addresses = [`/ip4/172.31.22.100/tcp/40001/p2p/${'x'.repeat(52)}`]
  status.problems = [`the clock of ${host} is 1 day ahead of this machine's clock`]
  status.jobs[0] = {
    ...status.jobs[0]!,
    message: `${host} did not answer `.repeat(3),
    spec: { ...status.jobs[0]!.spec, name: 'n'.repeat(60) }
  }
  node.status = async () => status
  t.equal(await w.mesh('status'), 0)
  t.same(
    w.stdout.lines.filter(line => line.length > 80),
    []
  )
  const text = w.stdout.lines.join(' ')
  t.match(text, /mix of releases \(0\.10\.0 on 1 node, 0\.2\.0 on 1 node\)/)
  t.match(text, /warning: the clock of ip-172/)
  t.match(w.stdout.text, /^ip-172-31-22-101\.us-west-2\.compute\.internal .* alive +0\.10\.0$/m)
})

t.test('status names the running nodes that lack --python, if others have it', async t => {
  const { w, node } = await working(t)
  const status = await node.status()
  node.status = async () => status
  const member = (host: string, python?: boolean, state: MemberStatus['state'] = 'alive') => ({
    ...status.members[0]!,
    host,
    python,
    state
  })
  const named = async (...members: MemberStatus[]) => {
    status.members = members
    w.stdout.text = ''
    t.equal(await w.mesh('status'), 0)
    return /without --python: (\w+(?:, \w+)*)/.exec(w.stdout.lines.join(' ').replace(/ +/g, ' '))?.[1]
  }
  const others = [member('dan', false, 'dead'), member('eve', undefined)]
  t.equal(await named(member('ann', true), member('cat', false), member('bob', false, 'suspect'), ...others), 'bob, cat')
  t.equal(await named(member('ann', true), ...others), undefined)
  t.equal(await named(member('ann', true, 'dead'), member('bob', false)), undefined)
})

t.test('jobs lists what there is', async t => {
  const { w, node } = await working(t)
  t.equal(await w.mesh('jobs', '--json'), 0)
  t.same(w.stdout.records, [{ type: 'job', ...(await node.job('job-1')) }])
  const idle = world(t)
  await idle.node('node')
  t.equal(await idle.mesh('jobs'), 0)
  t.equal(idle.stdout.text, 'no jobs; submit one with npx mesh train\n')
})

t.test("logs take OWNER/NAME on the node that knows the job, unless that is a deployed actor's address", async t => {
  const w = world(t)
  await w.node('node')
  const node = await w.node('node-1', { job: 'alice/exp', events: goodRun() })
  await node.submit(jobSpec({ model: 'lenet', data: 'digits', name: 'exp' }, '/'))
  const status = await node.job('alice/exp')
  node.jobs = async () => ['alice', 'counter'].map((owner, index) => ({ ...status, job: `job-${index}`, owner }))
  t.equal(await w.mesh('logs', 'alice/exp', '--json'), 0)
  t.same(w.stdout.records, goodRun())
  t.equal(await w.mesh('logs', 'counter/exp', '--no-follow'), 0)
  t.match(w.stdout.text, 'counter/exp says so')
})

t.test('logs follow a job to its end, as lines or as JSON', async t => {
  const { w } = await working(t)
  t.equal(await w.mesh('logs', 'job-1'), 0)
  t.equal(w.stdout.lines.at(-1), 'done')
  w.stdout.text = ''
  t.equal(await w.mesh('logs', 'job-1', '--json'), 0)
  t.same(w.stdout.records, goodRun())
  t.equal(await w.mesh('logs', 'job-2'), 2)
  t.match(w.stderr.text, /no job is called 'job-2'/)
})

t.test('logs of a job that goes on: Ctrl-C ends them with 130, --no-follow at once with 0', async t => {
  const { w, node } = await working(t, goodRun().slice(0, 6))
  const done = w.mesh('logs', 'job-1')
  await w.stdout.shows('step 1')
  w.interrupt()
  t.equal(await done, 130)
  t.equal(w.stderr.text, '')
  t.same(node.calls, [])
  w.stdout.text = ''
  t.equal(await w.mesh('logs', 'job-1', '--no-follow', '--json'), 0)
  t.same(w.stdout.records, goodRun().slice(0, 6))
})

t.test('recover says who is missing, and by force goes on and says what may be lost', async t => {
  const { w } = await working(t)
  t.equal(await w.mesh('recover', 'counter/a'), 2)
  t.match(w.stderr.text, /lacks 2 of its 3 voters \(b, c\)/)
  t.equal(await w.mesh('recover', 'counter/a', '--force'), 0)
  t.match(w.stdout.text, /counter\/a continues in epoch 4 with the replicas on a\n/)
  t.match(w.stderr.text, /any changes acknowledged after change 17 of epoch 3 are lost, because only b, c held them/)
})

t.test('stop, invite, revoke and leave', async t => {
  const { w, node } = await working(t, goodRun().slice(0, 6))
  t.equal(await w.mesh('stop', 'job-1'), 0)
  t.equal(await w.mesh('stop', 'job-1', '--json'), 0)
  node.stopped = { message: 'stopped without a checkpoint: the disk is full' }
  t.equal(await w.mesh('stop', 'job-1'), 0)
  node.files = async () => []
  t.equal(await w.mesh('stop', 'job-1'), 0)
  t.equal(await w.mesh('invite', '--ttl', '30m'), 0)
  t.equal(await w.mesh('invite', '--json'), 0)
  t.equal(await w.mesh('revoke', 'Lost'), 0)
  t.equal(await w.mesh('leave'), 0)
  t.same(w.stdout.lines, [
    'job job-1 has stopped; its checkpoints: npx mesh fetch job-1 --out runs/job-1',
    'resume with: npx mesh fetch job-1 --out runs/job-1 && npx mesh train --resume runs/job-1',
    '{"type":"stopped","job":"job-1","checkpoint":"000020"}',
    'job job-1 has stopped without a checkpoint: the disk is full; earlier checkpoints: npx mesh fetch job-1 --out runs/job-1',
    'resume with: npx mesh fetch job-1 --out runs/job-1 && npx mesh train --resume runs/job-1',
    'job job-1 has stopped without a checkpoint: the disk is full',
    'invite-1800000',
    '{"type":"invite","invite":"invite-86400000","ttl":86400000}',
    '12D3KooWLost is no longer a member; anyone with a valid invite or the shared key can still join as a new node',
    "this machine's node has left its mesh"
  ])
  t.same(node.calls, ['stop', 'stop', 'stop', 'stop', 'leave'])
})

t.test('fetch fills a folder, again too, but not that of another run', async t => {
  const { w } = await working(t)
  for (const _ of [1, 2]) {
    t.equal(await w.mesh('fetch', 'job-1', '--out', 'got'), 0)
    t.same(readdirSync(join(w.folder, 'got')).sort(), [
      '.gitignore',
      'checkpoints',
      'config.json',
      'metrics.jsonl',
      'model.onnx',
      'tensorboard'
    ])
    t.equal(
      readFileSync(join(w.folder, 'got', 'metrics.jsonl'), 'utf8')
        .trim()
        .split('\n').length,
      goodRun().length
    )
  }
  t.match(JSON.parse(readFileSync(join(w.folder, 'got', 'config.json'), 'utf8')), { job: 'job-1', spec })
  t.equal(await w.mesh('fetch', 'job-2', '--out', 'other'), 2)
  t.equal(existsSync(join(w.folder, 'other')), false)
})

t.test('Ctrl-C while fetch writes a file leaves nothing half written', async t => {
  const { w, node } = await working(t)
  const asked = Promise.withResolvers<void>()
  node.file = async function* () {
    // The route stops reading at the file's length.
    yield Buffer.from('a')
    asked.resolve()
    await new Promise(() => {})
  }
  const done = w.mesh('fetch', 'job-1', '--out', 'got')
  await asked.promise
  w.interrupt()
  t.equal(await done, 130, w.stderr.text)
  t.same(readdirSync(join(w.folder, 'got')).sort(), ['.gitignore', 'config.json', 'metrics.jsonl', 'tensorboard'])
})

t.test('a job is found on whichever node of this machine knows it', async t => {
  const w = world(t)
  const first = await w.node('node', { job: 'job-0' })
  await first.submit(spec)
  const second = await w.node('node-1', { events: goodRun().slice(0, 6), files: goodFiles })
  await second.submit(spec)
  t.equal(await w.mesh('logs', 'job-1', '--no-follow'), 0, w.stderr.text)
  t.equal(await w.mesh('fetch', 'job-1', '--out', 'got'), 0, w.stderr.text)
  t.equal(await w.mesh('stop', 'job-1'), 0, w.stderr.text)
  t.equal(await w.mesh('stop', 'job-1', '--node', 'node'), 2, 'unless one is named')
  t.equal(await w.mesh('stop', 'job-2'), 2)
  t.same(first.calls, [])
  t.equal(second.calls.at(-1), 'stop')
})

t.test('a home that takes no control socket ends no training', async t => {
  const w = world(t)
  const { startEmbedded } = embedder(w.folder, { events: goodRun(), files: goodFiles })
  w.startEmbedded = startEmbedded
  const home = join(w.folder, 'x'.repeat(120))
  w.env['XDG_STATE_HOME'] = home
  t.equal(await w.mesh('train', '--model', 'lenet', '--data', 'digits', '--out', 'out'), 0)
  t.match(w.stderr.lines, [/^warning: mesh status, logs and stop will not find this run: .*too long/])
  t.same(readdirSync(join(home, 'gradmesh')), [])
  writeFileSync(join(w.folder, 'file'), '')
  w.env['XDG_STATE_HOME'] = join(w.folder, 'file')
  t.equal(await w.mesh('train', '--model', 'lenet', '--data', 'digits', '--out', 'again'), 0)
  t.match(w.stderr.lines.at(-1), /^warning: mesh status, logs and stop will not find this run: /)
})

t.test('key new writes a key that only its owner reads, and never over another file', async t => {
  const w = world(t)
  t.equal(await w.mesh('key', 'new', 'my.key'), 0)
  const path = join(w.folder, 'my.key')
  t.equal(statSync(path).mode & 0o777, 0o600)
  const content = readFileSync(path, 'utf8')
  t.equal(await w.mesh('key', 'new', 'my.key'), 2)
  t.match(w.stderr.text, /exists/)
  t.equal(readFileSync(path, 'utf8'), content)
  mkdirSync(join(w.folder, 'sub'))
  t.equal(await w.mesh('key', 'new', 'sub'), 2)
})

t.test('doctor names what it looked at, and fails only for what nothing works without', async t => {
  const w = world(t)
  w.env['XDG_STATE_HOME'] = join(w.folder, 'x'.repeat(120))
  t.equal(await w.mesh('doctor', '--json'), 1)
  const records = w.stdout.records
  t.equal(records[0].check, 'python')
  for (const record of records) {
    t.match(record, { type: 'check', check: String, standing: /^(ok|lacks|broken)$/, message: String })
    t.notMatch(record.message, /\n/)
  }
  for (const check of ['node', 'provider cpu', 'port tcp', 'data digits, shapes32']) {
    t.match(
      records.find(record => record.check === check),
      { standing: 'ok' },
      check
    )
  }
  t.match(
    records.filter(record => record.standing === 'broken'),
    [{ check: 'state folder', message: /too long/, mend: /XDG_STATE_HOME/ }]
  )
})

t.test('what no command foresaw is one line and exit 1', async t => {
  const w = world(t)
  w.onInterrupt = () => {
    throw new TypeError('a bug')
  }
  await w.node('node')
  t.equal(await run(['logs', 'j'], w), 1)
  t.equal(w.stderr.text, 'error: a bug\n')
})

t.test('actors: deployed, called, listed, watched, rolled back and ended', async t => {
  const { w, node } = await working(t)
  const module = join(w.folder, 'counter.ts')
  writeFileSync(module, "import { actor } from 'gradmesh'\nexport const Counter = actor('counter', { calls: { add: () => 1 } })\n")
  const says = async (text: RegExp, ...args: string[]) => {
    w.stdout.text = ''
    t.equal(await w.mesh(...args), 0, args.join(' '))
    t.match(w.stdout.text, text)
  }
  await says(
    /deployed: tally {2}version bafy.*\nstored on 1 node, known to 2 of 3\ncall it: npx mesh call tally\/KEY/,
    'deploy',
    module,
    '--name',
    'tally'
  )
  t.match(w.stderr.text, /a warning/)
  await says(/^\{"n":3/, 'call', 'counter/a', 'add', '{"by":2}')
  await says(/counter\/a .*idle 3 s/, 'actors')
  await says(/counter +aaaaaaaa +aaaaaaab +add, get[\s\S]*4242 +running +1 +50.0 MB of 256 MB/, 'ps')
  await says(/4242/, 'top', '--times', '1')
  await says(/warn: counter\/a says so/, 'logs', 'counter/a', '--no-follow')
  await says(/rolled back: counter/, 'deploy', '--rollback', 'counter', '--to', 'aaaaab', '--now')
  await says(/memory per process: 512 MiB/, 'policy', '--memory', '512', '--network', 'link, names')
  await says(
    /child processes: link\naddons: none\nread: link=\/a, names=\/b=c\n/,
    'policy',
    '--child-processes',
    'link',
    '--read',
    'link=/a,names=/b=c'
  )
  await says(/counter\/a is erased/, 'erase', 'counter/a')
  await says(/counter\/never has no stored state or timers, so nothing was erased/, 'erase', 'counter/never')
  await says(/no longer deployed/, 'undeploy', 'counter')
  t.same(node.actors.calls, [
    ['deploy', true, 'tally', false],
    ['call', 'counter/a', 'add', { by: 2 }],
    ['rollBack', 'counter', 'aaaaab', true],
    ['erase', 'counter/a'],
    ['erase', 'counter/never'],
    ['undeploy', 'counter']
  ])
  t.equal(await w.mesh('deploy', join(w.folder, 'absent.ts')), 2)
  t.match(w.stderr.text, /absent.ts cannot be read/)
})

t.test('after a rollback, the suggested command names the version and so cannot roll back again', async t => {
  const { w, node } = await working(t)
  const [actor] = await node.actors.actors()
  node.actors.actors = async () => [{ ...actor, version: 'newer' }]
  t.equal(await w.mesh('deploy', '--rollback', 'counter', '--node', 'node'), 0)
  t.match(w.stdout.lines.at(-1), `run: npx mesh deploy --rollback counter --to ${actor.version} --now --node node`)
})

t.test("fetch warns if the job's history is incomplete", async t => {
  const log = { type: 'log', level: 'warn', node: 'a' } as const
  const logs = [
    { ...log, message: 'an old warning' },
    { ...log, message: 'the events of beta are missing', absent: ['b'] }
  ]
  const { w } = await working(t, [...logs, ...goodRun()])
  t.equal(await w.mesh('fetch', 'job-1', '--out', 'got'), 0)
  t.same(w.stderr.lines, ['warning: the events of beta are missing'])
})

t.test('status tells a node that was stopped from one that died', async t => {
  const { w, node } = await working(t)
  const status = await node.status()
  const dead = { ...status.members[1], state: 'dead' } as const
  status.members.push({ ...dead, host: 'gamma', labels: { [DRAINING]: 'true' } }, { ...dead, host: 'delta' })
  node.status = async () => status
  t.equal(await w.mesh('status'), 0)
  t.match(w.stdout.text, /^gamma +stopped /m)
  t.match(w.stdout.text, /^delta +dead /m)
  t.notMatch(w.stdout.text, DRAINING)
})

t.test('mesh env takes a secret from the environment, and never from the command line', async t => {
  const { w } = await working(t)
  t.equal(await w.mesh('env', 'mailer', 'URL=a=b', '--json'), 0)
  t.same(w.stdout.records, [{ type: 'variable', name: 'mailer', variable: 'URL', value: 'a=b', secret: false }])
  for (const args of [['--secret', 'KEY=xyzzy'], ['--secret', 'KEY'], ['xyzzy'], ['--unset', 'KEY']]) {
    t.equal(await w.mesh('env', 'mailer', ...args), 2)
  }
  t.notMatch(w.stderr.text, 'xyzzy')
})

t.test('policy accepts a path that contains a comma', async t => {
  const { w } = await working(t)
  t.equal(await w.mesh('policy', '--json', '--read', 'a=/x,y.txt, b=/p,q/r=s,'), 0)
  t.same(w.stdout.records[0].read, [
    { name: 'a', path: '/x,y.txt' },
    { name: 'b', path: '/p,q/r=s' }
  ])
})
