// starts processes
// Checks the Compose file, the systemd unit and the cloud-init example with their own tools, and starts nodes with their settings.
// `npm run test:image` builds and runs the Containerfile.
import { execFile, spawn } from 'node:child_process'
import { once } from 'node:events'
import { existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { delimiter, dirname, join } from 'node:path'
import { createInterface } from 'node:readline'
import { fileURLToPath } from 'node:url'
import { promisify } from 'node:util'
import t from 'tap'
import { parse } from 'yaml'
import { findProgram } from '../interop/support/programs.ts'

const root = fileURLToPath(new URL('../..', import.meta.url))
const pathOf = (name: string) => join(root, 'deploy', name)
const read = (name: string) => readFileSync(pathOf(name), 'utf8')
const run = promisify(execFile)
t.setTimeout(240_000)

const compose = findProgram('docker-compose')
await t.test('Compose accepts the file', { skip: compose.skip }, async t => {
  const { stdout, stderr } = await run(compose.path, ['-f', pathOf('compose.yaml'), 'config', '--format', 'json'])
  t.equal(stderr, '')
  const { front, worker } = JSON.parse(stdout).services
  t.match(front.ports, [{ host_ip: '127.0.0.1', target: 8470 }], 'the dashboard is published only on loopback')
  t.match(worker, { environment: { GRADMESH_PEER: 'front', GRADMESH_KEY: front.environment.GRADMESH_KEY }, stop_grace_period: '1m0s' })
})

const systemd = findProgram('systemd-analyze')
await t.test('systemd accepts the unit without a warning', { skip: systemd.skip }, async t => {
  const { stdout, stderr } = await run(systemd.path, ['verify', pathOf('gradmesh.service')])
  // It also reports on the machine's own units.
  t.notMatch(stdout + stderr, /gradmesh/)
})

// Only the schema is used. cloud-init itself is never started, because it would look for a cloud.
const schema = process.env['GRADMESH_CLOUD_INIT_SCHEMA']
const noSchema = !schema && "set GRADMESH_CLOUD_INIT_SCHEMA to cloud-init's schema-cloud-config-v1.json, and install python3-jsonschema"
await t.test("the cloud-init example matches cloud-init's schema", { skip: noSchema }, async t => {
  const code = 'import json, sys, jsonschema; jsonschema.validate(json.loads(sys.argv[2]), json.load(open(sys.argv[1])))'
  const validate = (data: unknown) => run('/usr/bin/python3', ['-c', code, schema as string, JSON.stringify(data)])
  const example = parse(read('cloud-init.yaml'), { version: '1.1' })
  await t.resolves(validate(example))
  await t.rejects(validate({ ...example, write_files: [{ path: '/a', permission: '0600' }] }), { stderr: /'permission' was unexpected/ })
})

await t.test('the script of the cloud-init example is valid, and the wheel has the unit that it copies', async t => {
  t.match(read('cloud-init.yaml'), /^#cloud-config\n/)
  const [script] = parse(read('cloud-init.yaml')).runcmd
  await t.resolves(run('sh', ['-n', '-c', script]))
  const unit = /share\/gradmesh\/(\S+\.service)/.exec(script)?.[1] as string
  t.ok(existsSync(join(root, unit)))
  t.equal(dirname(unit), 'deploy')
})

await t.test('the CPU and CUDA images end with the same instructions, except for the CUDA provider', async t => {
  const stages = read('Containerfile').split(/^FROM .* AS /m)
  const [cpu, cuda] = ['cpu\n', 'cuda\n'].map(name =>
    stages
      .find(stage => stage.startsWith(name))
      ?.split('# The two stages share')[1]
      .replace(/^.*(NuGet|cuda12).*\n/gm, '')
      .trim()
  )
  t.match(cpu, /^USER 10001:10001$/m)
  t.equal(cuda, cpu)
})

await t.test("the settings of Compose's services and the unit's command line start nodes that form one mesh", async t => {
  const folder = mkdtempSync(join(tmpdir(), 'gm-deploy-'))
  const exits: Promise<unknown>[] = []
  const stops: (() => void)[] = []
  const stopAll = () => {
    for (const stop of stops.splice(0)) stop()
    return Promise.all(exits)
  }
  t.teardown(async () => {
    await stopAll()
    rmSync(folder, { recursive: true, force: true })
  })
  mkdirSync(join(folder, 'bin'))
  symlinkSync(join(root, 'cli', 'launcher.mjs'), join(folder, 'bin', 'mesh'))
  const PATH = [join(folder, 'bin'), dirname(process.execPath), process.env['PATH']].join(delimiter)
  const { services } = parse(read('compose.yaml'), { merge: true })
  const key = join(folder, 'mesh.key')

  const [shell, ...createKey] = services.key.entrypoint
  await run(shell, createKey, { cwd: folder, env: { PATH } })
  const created = readFileSync(key, 'utf8')
  await run(shell, createKey, { cwd: folder, env: { PATH } })
  t.equal(readFileSync(key, 'utf8'), created, 'a second start keeps the key')

  /** Starts a node on loopback, and returns a function that waits for its next record of a type. */
  const start = (name: string, [command, ...args]: string[], settings: Record<string, string>) => {
    const env = { ...settings, PATH, HOME: folder, XDG_STATE_HOME: join(folder, name) }
    const child = spawn(command, [...args, '--json', '--listen=/ip4/127.0.0.1/tcp/0'], { env, stdio: ['ignore', 'pipe', 'inherit'] })
    exits.push(once(child, 'exit'))
    stops.push(() => child.kill('SIGTERM'))
    const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]()
    return async (type: string) => {
      for (let line = await lines.next(); !line.done; line = await lines.next()) {
        const record = JSON.parse(line.value)
        if (record.type === type) return record
      }
      throw new Error(`the node ${name} ended before it printed a record of the type ${type}`)
    }
  }
  // Flags replace the addresses and paths. The settings that they replace are still checked.
  const front = start('front', ['mesh', 'join', `--key=${key}`, '--http=0', '--http-host=127.0.0.1'], services.front.environment)
  const { mesh, addresses } = await front('joined')
  const { url } = await front('http')
  const peer = `--peer=${addresses[0]}`
  const worker = start('worker', ['mesh', 'join', `--key=${key}`, peer], services.worker.environment)

  const files: { path: string; content: string }[] = parse(read('cloud-init.yaml')).write_files
  writeFileSync(join(folder, 'node.yaml'), files.find(file => file.path === '/etc/gradmesh/node.yaml')?.content as string)
  const command = /^ExecStart=(.*)$/m.exec(read('gradmesh.service'))?.[1].split(' ') ?? []
  const service = start(
    'service',
    [...command.map(word => word.replace(/^(\/etc\/gradmesh|\$\{CREDENTIALS_DIRECTORY\})/, folder)), peer],
    {}
  )

  for (const next of [worker, service]) {
    const joined = await next('joined')
    t.equal((joined.waiting ? await next('connected') : joined).mesh, mesh)
  }
  const [, , ...healthCheck] = services.front.healthcheck.test.map((word: string) => word.replace('http://127.0.0.1:8470', url))
  await t.resolves(run(process.execPath, healthCheck), 'the health check passes')
  t.strictSame(await stopAll(), Array(3).fill([0, null]), 'SIGTERM stops each node with exit code 0')
})
