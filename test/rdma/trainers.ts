import { type ChildProcess, fork, spawn, spawnSync } from 'node:child_process'
import { once } from 'node:events'
import type { Fabric, Members, Order, Resume, Told } from './trainer.ts'

const STEPS = 20
/** The time in milliseconds from a link's removal until a trainer leaves it: 8 s for an emulated device to answer, and 3 s of grace. */
const NOTICED = 13_000

const losses = (told: Told[]) => told.flatMap(t => ('step' in t ? [t.loss] : []))
const sums = (told: Told[]) => told.flatMap(t => ('travels' in t && /natively over (.*)/.exec(t.travels)?.[1]) || []).join(', then ')
const kinds = (told: Told[]) => [...new Set(told.flatMap(t => ('step' in t ? [t.kind] : [])))].join(', then ')

/** Prints whether `what` holds. If it does not, this process exits with 1. */
export function check(holds: boolean, what: string): void {
  console.log(`${holds ? 'ok' : 'not ok'} - ${what}`)
  if (!holds) process.exitCode = 1
}

/**
 * Runs two trainer processes (trainer.ts), whose group this process defines instead of a mesh. They train an MLP for 20 steps over the
 * stream and then over RDMA. With a device, they train again while one pauses, and while it is removed.
 * Only the time to detect that is limited.
 *
 * @param program - the trainer's program
 * @param device - whether there is an RDMA device; otherwise UCX emulates one over shared memory or TCP
 */
export async function trainers(program: string, device: boolean): Promise<void> {
  const began = performance.now()
  const time = () => `${((performance.now() - began) / 1000).toFixed(0)} s`
  const children = [0, 1].map(() => fork(program, [String(STEPS)]))
  const hellos = await Promise.all(children.map(hello))
  console.log(`   two trainers are up after ${time()}`)
  const fabrics = hellos.map(hello => hello.fabrics.join(' '))
  if (device)
    check(
      fabrics.every(f => f.split(' ').includes('roce')),
      `both trainers report roce (${fabrics.join('; ')})`
    )

  async function train(fabric: Fabric, generation: number, onTold: (told: Told) => void = () => {}, lingers?: number): Promise<Told[][]> {
    const members: Members = hellos.map(hello => hello.peers.find((p: { fabric: string }) => p.fabric === fabric))
    members.sort((a, b) => (a.peer < b.peer ? -1 : 1))
    const order = { fabric, generation, members, lingers }
    const coordinate = resumeAfterFault(children, order)
    const listen = (told: Told) => {
      coordinate(told)
      onTold(told)
    }
    const told: Told[][] = await Promise.all(children.map(child => follow(child, order, listen)))
    const travels = told.flat().flatMap(t => ('travels' in t ? [t.travels] : []))
    console.log(`   ${STEPS} steps over ${fabric}, after ${time()}: ${[...new Set(travels)].join('; ')}`)
    return told
  }

  const stream = await train('stream', 1)
  const rdma = await train('rdma', 2)
  for (const told of [...stream, ...rdma]) check(losses(told).length === STEPS, `${STEPS} steps by ${kinds(told)}`)
  check(
    rdma.every(told => kinds(told) === 'rdma' && sums(told) === 'RDMA'),
    'all steps are summed natively over RDMA'
  )
  // Any two diverged runs would compare as equal.
  check(losses(stream[0]!).every(Number.isFinite), `losses fall from ${losses(stream[0]!)[0]} to ${losses(stream[0]!).at(-1)}`)
  const same = (told: Told[]) => told.every(t => !('step' in t) || Object.is(t.loss, losses(stream[0]!)[t.step - 1]))
  check(rdma.every(same), `losses are those of the stream bit for bit (${losses(rdma[0]!).at(-1)})`)
  if (device) {
    const paused = await train('rdma', 3, pauseUntilFault(children[0]!), 4)
    for (const told of paused)
      check(sums(told) === 'RDMA, then encrypted data connections, then RDMA', `a trainer pauses: the sums run over ${sums(told)}`)
    check(paused.every(same), 'the losses are the same')
    let removed: number[] | undefined
    const cut = await train('rdma', 6, told => {
      if (removed === undefined && 'step' in told && told.step >= 4) removed = removeLink(children[0]!)
    })
    for (const [i, told] of cut.entries()) {
      const left = told.find(t => 'travels' in t && t.travels.startsWith('leaves it')) as { at: number } | undefined
      const took = left === undefined ? Number.POSITIVE_INFINITY : left.at - removed![i]!
      check(took <= NOTICED, `a trainer leaves it within ${NOTICED / 1000} s of its removal (${took} ms)`)
    }
    for (const told of cut)
      check(sums(told) === 'RDMA, then encrypted data connections', `the link is removed: the sums run over ${sums(told)}`)
    const first = (told: Told[]) => told.flatMap(t => ('travels' in t ? [t.travels] : [])).slice(0, 2)
    check(
      cut.every(told => first(told).join() === 'exchanges by stream,exchanges by rdma'),
      'the generation began with a link of its own'
    )
    check(cut.every(same) && cut.some(told => losses(told).length === STEPS), 'no step is lost, and the losses are the same')
  }
  for (const child of children) child.disconnect()
}

/** Stops a trainer after its fourth step, until the other one reports a fault. */
function pauseUntilFault(trainer: ChildProcess): (told: Told) => void {
  let hasPaused = false
  return told => {
    if ('step' in told && told.step >= 4 && !hasPaused) hasPaused = trainer.kill('SIGSTOP')
    if ('fault' in told) trainer.kill('SIGCONT')
  }
}

/** Stands in for the coordinator. After a fault, the next generation continues from the highest step. */
function resumeAfterFault(children: ChildProcess[], order: Order): (told: Told) => void {
  let states: Resume[] | undefined
  let { generation } = order
  return told => {
    if ('fault' in told) console.log(`   a fault with ${told.fault}`)
    if ('fault' in told && states === undefined) {
      states = []
      for (const child of children) child.send('freeze')
    }
    if (!('frozen' in told) || states!.push(told.frozen) < children.length) return
    const latest = states!.reduce((a, b) => (a.step >= b.step ? a : b))
    const from = states!.filter(({ step }) => step === latest.step).flatMap(state => state.from)
    states = undefined
    generation++
    for (const child of children) child.send({ ...order, generation, resume: { ...latest, from } })
  }
}

export function removeDevice(): void {
  // This ends only when no process has the device open.
  spawn('rdma', ['link', 'delete', 'rxe0'], { stdio: 'ignore' })
  spawnSync('ip', ['link', 'set', 'dummy0', 'down'])
  while (String(spawnSync('rdma', ['link']).stdout).includes('rxe0'));
}

/**
 * @param trainer - is paused meanwhile, which also stops its peer; otherwise the remaining steps would finish first
 * @returns the times from which this trainer and its peer can notice the removal
 */
function removeLink(trainer: ChildProcess): [number, number] {
  trainer.kill('SIGSTOP')
  const began = Date.now()
  removeDevice()
  trainer.kill('SIGCONT')
  return [Date.now(), began]
}

async function hello(child: ChildProcess) {
  const ended = once(child, 'exit').then(([code, signal]) => Promise.reject(new Error(`a trainer ended with ${signal ?? code}`)))
  return Promise.race([once(child, 'message').then(([message]) => message), ended])
}

/** Collects a trainer's reports until it has finished its steps. */
function follow(child: ChildProcess, order: Order, onTold: (told: Told) => void): Promise<Told[]> {
  const told: Told[] = []
  return new Promise((resolve, reject) => {
    const onMessage = (message: Told) => {
      told.push(message)
      onTold(message)
      if ('failed' in message) reject(new Error(message.failed))
      if (!('step' in message) || message.step < STEPS) return
      child.off('message', onMessage)
      resolve(told)
    }
    child.on('message', onMessage)
    child.once('exit', (code, signal) => reject(new Error(`a trainer ended with ${signal ?? code}`)))
    child.send(order)
  })
}
