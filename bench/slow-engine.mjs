// bench/balance.ts preloads this file into a node and its trainers. It makes the ONNX engine GRADMESH_BENCH_SLOWDOWN times slower: after
// each batch, the engine's thread sleeps in proportion to the time that the batch took.
import { parentPort } from 'node:worker_threads'

const factor = Number(process.env.GRADMESH_BENCH_SLOWDOWN)

if (parentPort !== null && /engine-worker/.test(process.argv[1] ?? '')) {
  const neverChanges = new Int32Array(new SharedArrayBuffer(4))
  const post = parentPort.postMessage.bind(parentPort)
  parentPort.postMessage = (reply, ...rest) => {
    const outcome = reply.value?.result
    if (outcome !== undefined) {
      Atomics.wait(neverChanges, 0, 0, (factor - 1) * outcome.computeMs)
      outcome.computeMs *= factor
    }
    post(reply, ...rest)
  }
}
