// Trains LeNet, extracts the output of its layer `ip1`, and fits a logistic regression to those features.
// Run it with `node examples/features.ts [DATA]`, for example with `fashion-mnist`.
import { embed, features, layers, test, train } from 'gradmesh'

const data = process.argv[2] ?? 'digits?train=4000&test=500'

// The five jobs share one private mesh. With `join()` instead, they run on a cluster.
const node = await embed({ trainers: 2 })
try {
  const lenet = await train({ node, model: 'lenet', data, epochs: 2 })
  console.log(`LeNet: test accuracy ${lenet.accuracy}`)

  async function extract(split: 'train' | 'test') {
    const result = await features(lenet, { node, layers: ['ip1'], split })
    const rows = result.layers.ip1
    const width = rows[0]!.length
    const x = new Float32Array(rows.length * width)
    for (const [i, row] of rows.entries()) x.set(row, i * width)
    return { x, width, labels: result.label! }
  }
  const trainSet = await extract('train')
  const testSet = await extract('test')
  const classes = [...new Set(trainSet.labels)]
  const arrays = ({ x, labels }: typeof trainSet) => ({ x, y: Int32Array.from(labels, label => classes.indexOf(label)) })

  // Multinomial logistic regression is a single linear layer with the softmax loss.
  const model = layers('logistic-regression', [trainSet.width]).innerProduct('logits', { outputs: classes.length })
  const regression = await train({ node, model, data: arrays(trainSet), epochs: 5 })
  const { accuracy } = await test(regression, { node, data: arrays(testSet) })
  console.log(`logistic regression on ip1: test accuracy ${accuracy}`)
} finally {
  await node.close()
}
