import { setImmediate } from 'node:timers/promises'
import t from 'tap'
import { createArenas, resizeArenas, resizeOptimizer } from '../../../training/engines/arenas.ts'
import { commitPlanOf } from '../../../training/job/strategy-memory.ts'
import { CommittedState } from '../../../training/trainer/loops/committed-state.ts'
import { DeviceSync } from '../../../training/trainer/run/device-sync.ts'
import { jobOf } from '../job/jobs.ts'

/** A run with a state of several slices, in which each value is the number of the step. */
function largeRun(isResident: boolean) {
  const host = { parameters: new Float32Array(3_000_001), optimizer: new Float32Array(2_200_000), state: new Float32Array(7) }
  const uploaded: number[] = []
  const resident = {
    update: () => setImmediate(),
    download: () => setImmediate(),
    invalidate: (arena: 'parameters' | 'optimizer') => uploaded.push(host[arena].at(-1)!)
  }
  const device = new DeviceSync({ device: isResident ? { resident } : {}, gradients: {}, loop: {} } as never, jobOf().spec)
  const run = { device, arenas: device.guard(host as never), progress: { step: 0 }, divergence: { checkRound() {} } }
  const reach = (step: number) => {
    run.progress = { step }
    for (const arena of Object.values(host)) arena.fill(step)
  }
  const holds = (step: number) => Object.values(host).every(arena => arena.every(value => value === step))
  return { run, reach, holds, uploaded, committed: new CommittedState(run as never) }
}

for (const place of ['the host', 'an idle device', 'a busy device']) {
  t.test(`a large state on ${place} is committed and rolled back over several turns of the event loop`, async t => {
    const { run, reach, holds, uploaded, committed } = largeRun(place !== 'the host')
    reach(4)
    committed.commit()
    await setImmediate()
    t.ok(committed.copying)
    await committed.copying
    const memory = committed.arenas!.optimizer
    reach(6)
    if (place === 'a busy device') run.device.update(1, 1)
    committed.rollBack()
    t.equal(run.progress.step, 4, 'a vote gets the committed step at once')
    await setImmediate()
    t.same([holds(4), run.device.current], [false, false])
    await run.device.toHost()
    t.ok(holds(4))
    t.same(uploaded, place === 'the host' ? [] : [4, 4], 'the device gets only the whole state')
    committed.commit()
    t.ok(committed.arenas!.optimizer === memory, 'the next generation needs no second copy')
  })
}

t.test("a script's round of DiLoCo is committed without a copy, and survives a download in the next round", async t => {
  const host = createArenas({ parameters: 2, statistics: 0, optimizer: 2 })
  resizeArenas(host, { state: 4, outgoing: 0, landing: 0 })
  const resident = {
    async update() {},
    invalidate() {},
    async download(arena: 'parameters' | 'optimizer') {
      if (arena === 'optimizer') resizeOptimizer(host, 2)
      host[arena].fill(run.progress.step)
    }
  }
  const { spec } = jobOf({ strategy: 'diloco' })
  const device = new DeviceSync({ device: { resident }, gradients: {}, loop: {} } as never, spec)
  const run = { device, arenas: device.guard(host), progress: { step: 0 }, divergence: { checkRound() {} } }
  const committed = new CommittedState(run as never, commitPlanOf(spec, true))
  const { optimizer, state } = host
  for (const step of [2, 4, 5]) {
    run.progress = { step }
    device.update(1, 1)
    await device.toHost(committed.needed)
    if (step < 5) committed.commit()
    await committed.copying
  }
  t.ok(committed.arenas!.optimizer === optimizer && committed.arenas!.parameters.buffer === state.buffer)
  await device.toHost()
  t.same([...host.parameters, ...host.optimizer], [5, 5, 5, 5])
  committed.rollBack()
  await device.toHost()
  t.same([...host.parameters, ...host.optimizer], [4, 4, 4, 4])
})

t.test('a write that cannot wait for the copy does not enter the commit', async t => {
  const { run, reach, holds, committed } = largeRun(false)
  reach(4)
  committed.commit()
  committed.finishCopy()
  reach(5)
  committed.rollBack()
  await run.device.toHost()
  t.ok(holds(4))
})
