// Tests preload this file into nodes and trainers. It makes an engine's thread sleep before each reply, as if it waited for a GPU.
//
// Most tests with real nodes need a job that is running while they wait for a timeout or for a process to start. At full speed such a job
// takes every core, and everything else in the test suite slows down. The sleep also gives a job a minimum duration on any machine.
import { readFileSync } from 'node:fs'
import { parentPort } from 'node:worker_threads'

const DEFAULT_BATCH_TIME_MS = 20
/** The file through which `Cluster.setBatchTime` changes the time while a job runs. */
const batchTimeFile = process.env.GRADMESH_TEST_BATCH_TIME_FILE

if (parentPort !== null && /engine[^/]*$|inference.job.thread/.test(process.argv[1] ?? '')) {
  const neverChanges = new Int32Array(new SharedArrayBuffer(4))
  const post = parentPort.postMessage.bind(parentPort)
  parentPort.postMessage = (...args) => {
    Atomics.wait(neverChanges, 0, 0, batchTimeFile === undefined ? DEFAULT_BATCH_TIME_MS : Number(readFileSync(batchTimeFile, 'utf8')))
    post(...args)
  }
}
