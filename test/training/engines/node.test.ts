// starts processes
// Engines from modules outside the package train on real trainers.
import { readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { json } from 'node:stream/consumers'
import t from 'tap'
import { embed, type JobSpec } from '../../../index.ts'
import { jobOf } from '../job/jobs.ts'

const root = new URL('../../../', import.meta.url)
/** The example engine. Loading the whole package from its sources would cost each process seconds, and the example needs just one class. */
const example = readFileSync(new URL('examples/softmax-engine.ts', root), 'utf8').replace("'../index.ts'", `'${root}common/errors.ts'`)

/** The example engine with its parameters in private memory, as if they were on a device. It counts the copies to the host. */
const resident = `
import softmax from './softmax.mts'
export default {
  name: 'resident',
  open(context) {
    const engine = softmax.open(context)
    const device = new Float32Array(engine.layout.total)
    let host, hostIsNewer = true, copies = 0
    const upload = () => {
      if (hostIsNewer) device.set(host.parameters)
      hostIsNewer = false
    }
    return {
      ...engine,
      start: arenas => engine.start({ ...(host = arenas), parameters: device }),
      forwardBackward: batch => (upload(), engine.forwardBackward(batch)),
      resident: {
        async update({ rate, denominator }) {
          for (let i = 0; i < device.length; i++) device[i] -= (rate * host.gradients[i]) / denominator
        },
        async download(arena) {
          if (arena !== 'parameters') return
          const values = device.slice()
          await new Promise(resolve => setTimeout(resolve, 5))
          host.parameters.set(values)
          copies++
        },
        invalidate(arena) {
          hostIsNewer ||= arena === 'parameters'
        }
      },
      export: (folder, parameters) => engine.export(folder, parameters, { copies })
    }
  }
}`

t.test('a registered engine trains, also with its state on a device', async t => {
  const folder = t.testdir({ 'softmax.mts': example, 'resident.mjs': resident })
  const node = await embed({ trainers: 2, device: 'cpu', engines: ['softmax.mts', 'resident.mjs'].map(name => join(folder, name)) })
  t.teardown(() => node.close())
  const base = { model: 'linear', data: 'digits?train=256&test=64', trainers: 2, epochs: 1, batch: 4, lr: 0.05 }
  const specOf = (change: Partial<JobSpec>): JobSpec => ({ ...jobOf().spec, ...base, optimizer: { name: 'sgd' }, ...change })
  const train = async (change: Partial<JobSpec>) => {
    const { job } = await node.submit(specOf(change))
    for await (const _ of node.follow(job));
    return (await json(node.file(job, 'model.json'))) as { weight: number[]; copies: number }
  }

  // Local SGD takes steps that stay on the device, and then averages the parameters on the host.
  const local = { strategy: 'local-sgd', strategyOptions: { h: 8 } }
  const [plain, onDevice] = [await train({ engine: 'softmax', ...local }), await train({ engine: 'resident', ...local })]
  t.ok(Math.max(...plain.weight) > 0.01, 'the model was trained')
  t.ok(Math.max(...plain.weight.map((w, i) => Math.abs(w - onDevice.weight[i]!))) < 1e-5, 'both give the same weights')
  t.ok(onDevice.copies > 0 && onDevice.copies < 16, `32 steps needed ${onDevice.copies} copies to the host`)

  // Without a test split, the result is the mean loss of the last epoch, whose two batches have 4 samples and 1.
  writeFileSync(join(folder, 'rows.csv'), 'a,label\n0.5,0\n1.5,1\n0.1,0\n2.5,1\n0.7,1\n')
  const { job, warnings } = await node.submit(
    specOf({ engine: 'softmax', data: join(folder, 'rows.csv'), trainers: 1, epochs: 2, logEvery: 1 })
  )
  const losses: number[] = []
  for await (const event of node.follow(job)) if (event.type === 'metrics') losses.push(event.loss)
  t.match(warnings, [/no test split/])
  t.ok(Math.abs((await node.job(job)).loss! - (4 * losses[2]! + losses[3]!) / 5) < 1e-6)

  await t.rejects(node.submit(specOf({ engine: 'softmax', data: 'fables' })), { exitCode: 2, message: /softmax engine needs samples/ })
  await t.rejects(node.submit(specOf({ engine: 'other' })), { message: /--engine-module/ })
})
