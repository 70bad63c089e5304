// The nodes of a chaos run and their trainers preload this file. It shifts their wall clock, and makes a training batch take time in
// proportion to its size, as on a GPU, without using a core. It also ends streams at random. A file holds the settings, so they can change
// while the processes run.
import { readFileSync } from 'node:fs'
import { isMainThread, Worker } from 'node:worker_threads'
import { closeStreamsAtRandom } from './closing-streams.mjs'

const read = () => JSON.parse(readFileSync(process.env.GRADMESH_TEST_CONDITIONS, 'utf8'))
let conditions = read()
if (isMainThread) {
  setInterval(() => {
    conditions = read()
  }, 250).unref()

  closeStreamsAtRandom(() => conditions.closeProbability, `${process.env.GRADMESH_TEST_CONDITIONS}.closings`)

  const realNow = Date.now
  Date.now = () => realNow() + conditions.clockOffsetMs
  globalThis.Date = new Proxy(Date, {
    construct: (target, args, newTarget) => Reflect.construct(target, args.length === 0 ? [Date.now()] : args, newTarget)
  })

  const post = Worker.prototype.postMessage
  Worker.prototype.postMessage = function (message, transfer) {
    if (message?.method !== 'step' || conditions.sampleMs === 0) post.call(this, message, transfer)
    else setTimeout(() => post.call(this, message, transfer), message.argument.batch.count * conditions.sampleMs)
  }
}
