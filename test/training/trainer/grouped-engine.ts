// The softmax example on a pretended GPU, whose collectives meet in this process and block the engine's later calls, as NCCL's do.
import { randomUUID } from 'node:crypto'
import { setImmediate as nextTurn } from 'node:timers/promises'
import pLimit from 'p-limit'
import softmax from '../../../examples/softmax-engine.ts'
import type { Engine, EngineArenas, EngineDefinition } from '../../../index.ts'
import { deviceSlice } from '../../../training/collectives/two-level-core.ts'
import { TAIL } from '../../../training/engines/arenas.ts'
import type { Bucket, Contribution, DeviceGroupInit } from '../../../training/engines/device-exchange.ts'
import { createOptimizer } from '../../../training/optimizers/index.ts'

/** The collectives that some members have entered, by their group's invitation or folder. */
export const waiting = new Map<string, { parts: Float32Array[]; count: number } & PromiseWithResolvers<void>>()

/** What a test does to the passes of an engine that has buckets. `afterBucket` may throw, or return true to take the buckets back. */
export const passes = new WeakMap<object, { early: number; uploads: number; afterBucket?(step: number): Promise<boolean> | boolean }>()

type Group = DeviceGroupInit & { aborted: PromiseWithResolvers<never> }

/** Replaces `values` with the members' sum. */
async function sum({ folder, invitation = folder, rank, size, aborted }: Group, values: Float32Array): Promise<void> {
  const meeting = waiting.get(invitation) ?? { parts: [], count: 0, ...Promise.withResolvers<void>() }
  waiting.set(invitation, meeting)
  meeting.parts[rank] = values.slice()
  if (++meeting.count === size) {
    waiting.delete(invitation)
    setImmediate(meeting.resolve)
  }
  await Promise.race([meeting.promise, aborted.promise])
  values.set(values.map((_, i) => meeting.parts.reduce((total, part) => total + part[i], 0)))
}

const grouped: EngineDefinition = {
  name: 'grouped',
  async open(context): Promise<Engine> {
    const engine = await softmax.open(context)
    if (context.provider === 'cpu') return engine
    const optimizer = createOptimizer(context.spec.optimizer, engine.layout)
    const copied = { toDevice: 0, fromDevice: 0 }
    const inTurn = pLimit(1)
    let host: EngineArenas
    let device: EngineArenas
    let group: Group
    const own = () => device.gradients.subarray(0, -TAIL)
    const slice = ([start, end]: Bucket = [0, own().length]) =>
      deviceSlice(group.rank, group.size, end - start).map(at => start + at) as Bucket
    const { total } = engine.layout
    const starts = [3, 2, 1, 0].map(quarter => Math.floor((total * quarter) / 4))
    const hasBuckets = (context.buckets ?? 1) > 1
    const watched: NonNullable<ReturnType<typeof passes.get>> = { early: 0, uploads: 0 }
    passes.set(copied, watched)
    let computed = new Float32Array(0)
    let earlier = new Float32Array(0)
    let steps = 0
    /** The slices that have been uploaded ahead of the all-gather, by their starts. One that comes too early spoils the result. */
    const uploaded = new Map<number, Float32Array>()
    const reduce = async ({ empty, isComputing, buckets = [[0, own().length]] }: Contribution) => {
      if (isComputing) watched.early++
      for (const part of buckets.map(bucket => own().subarray(...bucket))) await sum(group, empty ? part.fill(0) : part)
    }
    const summing = (contribution: Contribution, task: () => Promise<void>) => (contribution.isComputing ? task() : inTurn(task))
    /** A bucket holds NaN until it is announced, so a sum that comes too early spoils the result. */
    const deliver = async (onReady: (from: number) => void) => {
      own().fill(Number.NaN)
      let end = total
      for (const start of starts.slice(0, -1)) {
        own().set(computed.subarray(start, end), start)
        onReady(start)
        end = start
        await nextTurn()
        if (!(await watched.afterBucket?.(steps))) continue
        own().fill(Number.NaN)
        return onReady(total)
      }
      own().set(computed.subarray(0, end))
    }
    const download = (start: number, end: number) => {
      host.gradients.set(own().subarray(start, end), start)
      copied.fromDevice += 4 * (end - start)
    }
    return {
      ...engine,
      copied,
      accumulates: true,
      start(arenas) {
        host = arenas
        device = { parameters: host.parameters.slice(), optimizer: host.optimizer.slice(), gradients: host.gradients.slice() }
        return engine.start(device)
      },
      forwardBackward: (batch, options) =>
        inTurn(async () => {
          const outcome = await engine.forwardBackward(batch)
          const { index, count } = options?.microBatch ?? { index: 0, count: 1 }
          if (index > 0) device.gradients.set(device.gradients.map((value, i) => value + earlier[i]))
          if (index < count - 1) {
            earlier = device.gradients.slice()
            return outcome
          }
          steps++
          computed = own().slice()
          if (options?.keepGradients && options.onReady) await deliver(options.onReady)
          host.gradients.set(device.gradients.subarray(-TAIL), own().length)
          if (!options?.keepGradients) download(0, own().length)
          return outcome
        }),
      resident: {
        update: ({ rate, denominator, gradients: where }) =>
          inTurn(() => {
            const { gradients } = where === 'host' ? host : device
            optimizer.apply({ parameters: device.parameters, gradients, state: device.optimizer, rate, scale: 1 / denominator })
          }),
        download: arena => inTurn(() => host[arena].set(device[arena])),
        invalidate: arena => void inTurn(() => device[arena].set(host[arena]))
      },
      deviceExchange: {
        buckets: hasBuckets ? starts.map((start, i): Bucket => [start, starts[i - 1] ?? total]) : undefined,
        probe: () => inTurn(() => 'nccl'),
        open: init =>
          inTurn(async () => {
            group = { ...init, aborted: Promise.withResolvers() }
            const known = Float32Array.from(init.known)
            await sum(group, known)
            return [...known]
          }),
        allreduce: contribution => summing(contribution, () => reduce(contribution)),
        reduceScatter: contribution =>
          summing(contribution, async () => {
            await reduce(contribution)
            if (contribution.dividesBuckets) for (const bucket of contribution.buckets!) download(...slice(bucket))
            else if (contribution.isLast !== false) download(...slice())
          }),
        upload(bucket) {
          const [start, end] = slice(bucket)
          uploaded.set(start, host.gradients.slice(start, end))
          watched.uploads++
        },
        allGather: divided =>
          inTurn(async () => {
            own().fill(0)
            for (const [start, end] of divided?.map(slice) ?? [slice()])
              own().set(uploaded.get(start) ?? host.gradients.subarray(start, end), start)
            uploaded.clear()
            await sum(group, own())
          }),
        invite: async () => randomUUID(),
        abort() {
          waiting.delete(group.invitation!)
          group.aborted.reject(new Error('the group was aborted'))
        },
        close: () => inTurn(() => uploaded.clear())
      }
    }
  }
}

export default grouped
