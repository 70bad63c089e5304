// Trains LeNet on synthetic digits in two processes, using gradmesh as a library. Run it with `node examples/train-in-process.ts`.
import { train } from '../index.ts'

const run = await train({
  model: 'lenet',
  data: 'digits?train=4000&test=500',
  trainers: 2,
  epochs: 2,
  onProgress(event) {
    if (event.type === 'metrics' && event.rank === 0) console.log(`step ${event.step}: loss ${event.loss.toFixed(3)}`)
  }
})
console.log(`test accuracy ${run.accuracy}, model ${run.model}`)
