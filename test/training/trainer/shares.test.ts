// Tests how samples are assigned when a step may exclude its slowest ranks. Every sample must count once per epoch.
import assert from 'node:assert/strict'
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { type Progress, parseProgress, samplesOf } from '../../../jobs/records.ts'
import { BatchSlices } from '../../../training/trainer/loops/batch-slices.ts'
import { testSeed } from '../../seed.ts'

const seed = String(testSeed())
t.comment('seed', seed)

t.test('every sample of an epoch counts once, whichever ranks are excluded and however the group changes', async t => {
  for (let round = 0; round < 200; round++) {
    const rng = createRng(`${seed}/${round}`)
    const count = 1 + rng.int(200)
    const batch = 1 + rng.int(12)
    const straggler = rng.int(3)
    const times = new Uint8Array(count)
    let progress: Progress = { step: 0, epoch: 0, position: 0 }
    for (let generation = 0; progress.epoch === 0; generation++) {
      const world = 1 + rng.int(6)
      // A job may continue with different trainers, or with none.
      const backups = rng.int(4)
      const ranks = Array.from(
        { length: world },
        (_, rank) => new BatchSlices({ spec: { batch, accumulate: 1 }, count, world, rank, backups })
      )
      for (let step = rng.int(10); step >= 0 && progress.epoch === 0; step--) {
        const shares = ranks.map(rank => rank.next(progress))
        const having = shares.flatMap(({ start, end }, rank) => (start < end ? [rank] : []))
        assert.ok(backups === 0 || shares.every(({ sharers }) => sharers === having.length))
        // Either the same rank is always last, or a random one is.
        const order = having.map(rank => ({ rank, late: rank === straggler ? 2 : rng.float() })).sort((a, b) => a.late - b.late)
        const counted = order.slice(0, Math.max(1, world - backups)).map(({ rank }) => rank)
        counted.sort((a, b) => a - b)
        const chosen = backups === 0 ? undefined : counted
        for (const rank of chosen ?? having) for (let i = shares[rank]!.start; i < shares[rank]!.end; i++) times[i]!++
        const next = ranks.map(rank => rank.after(progress, chosen))
        for (const other of next) assert.deepEqual(other, next[0])
        progress = { step: progress.step + 1, ...next[0]! }
        assert.ok((progress.returned?.length ?? 0) <= 6)
        // This is the form in which a checkpoint stores it.
        assert.deepEqual(parseProgress(JSON.parse(JSON.stringify({ seed: 1, ...progress }))), progress)
        assert.equal(
          samplesOf(progress, count),
          times.reduce((sum, n) => sum + n, 0)
        )
      }
      assert.ok(generation < 1000)
    }
    assert.ok(
      times.every(n => n === 1),
      `round ${round}`
    )
    assert.deepEqual(progress, { step: progress.step, epoch: 1, position: 0 })
  }
  t.pass('in 200 epochs')
})
