/** `npm run test:rdma` runs a bundle of this file inside its virtual machine. It exits with 0 if all tests passed. */
import { spawn, spawnSync } from 'node:child_process'
import { availableParallelism, release } from 'node:os'
import { ucxReport } from '../../native/index.ts'
import { ports } from './ports.ts'
import { script } from './script.ts'
import { check, trainers } from './trainers.ts'

const env = {
  ...process.env,
  GRADMESH_TEST_UCX_TLS: 'rc_verbs',
  GRADMESH_TEST_UCX_CM: 'rdmacm',
  GRADMESH_TEST_UCX_ADDRESS: '10.77.0.1',
  TAP_TIMEOUT: '600'
}

function say(command: string, ...args: string[]): string {
  const { stdout, stderr, error } = spawnSync(command, args, { encoding: 'utf8' })
  const text = error ? error.message : `${stdout}${stderr}`.trim()
  console.log(`$ ${command} ${args.join(' ')}\n${text}`)
  return text
}

async function part(name: string, run: () => Promise<void>): Promise<void> {
  console.log(`== ${name}`)
  const started = performance.now()
  await run()
  console.log(`   took ${((performance.now() - started) / 1000).toFixed(0)} s`)
}

async function program(command: string, ...args: string[]): Promise<void> {
  const child = spawn(command, args, { env, stdio: 'inherit' })
  const code = await new Promise(resolve => child.on('close', resolve))
  check(code === 0, `${command} ended with ${code}`)
}

console.log('== environment')
const cpus = `${availableParallelism()} emulated processors`
console.log(`Linux ${release()} on ${cpus}, Node ${process.version}, UCX ${JSON.stringify(ucxReport())}`)
say('ibv_devices')
check(/rxe0/.test(say('rdma', 'link')), 'Soft-RoCE device rxe0 is there')

/** Refers to a bundle in the same folder as this one. */
const beside = (name: string) => process.argv[1]!.replace(/inside(?=\.js$)/, name)

async function testLayers(): Promise<void> {
  await part('the addon alone: rings, unauthenticated peers, false messages, closed links, a lost worker', () =>
    program('build/rdma/driver')
  )
  await part('the channel between two processes: sizes, wrong keys, a thousand aborted generations and links, a fabric that goes', () =>
    program(process.execPath, beside('channel'))
  )
  await part('two ports: a transfer over both at once, a wrong key on one, one that goes', async () => {
    say('ip', 'link', 'add', 'dummy1', 'up', 'mtu', '4200', 'type', 'dummy')
    say('ip', 'address', 'add', '10.78.0.1/24', 'dev', 'dummy1')
    say('rdma', 'link', 'add', 'rxe1', 'type', 'rxe', 'netdev', 'dummy1')
    await program(process.execPath, beside('rails'))
    say('rdma', 'link', 'delete', 'rxe1')
  })
  await part("the doctor's link, a bond and a VLAN", ports)
  // This runs last, because it removes the device.
  await part('two trainers: steps over the stream, over RDMA, and over RDMA that pauses or goes in the middle', () =>
    trainers(beside('trainer'), true)
  )
}

const python = process.argv[2]
if (python) await part('a script: steps over RDMA that goes in the middle', () => script(python))
else await testLayers()

console.log(`== what this does not prove
The verbs, the connection manager and the failures are real; the device is software on an emulated processor. Nothing here tells the speed of a
fabric, how it behaves with switches, or what hardware does that software does not (posted-write order, congestion, InfiniBand's own
link layer).`)
