import { existsSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { createRng } from '../../common/index.ts'
import { caffeModel, loadOnnx, parseNet, writeWeights } from '../../models/index.ts'
import { writeSafetensors } from '../../training/checkpoint/safetensors.ts'
import { InferenceSession, Tensor } from '../../training/platform/onnx-runtime.ts'
import { TestWorld } from './world.ts'

function world(t: Test): TestWorld {
  const world = new TestWorld()
  t.teardown(() => world.close())
  return world
}

t.test('mesh model list lists the zoo', async t => {
  const w = world(t)
  t.equal(await w.mesh('model', 'list', '--json'), 0)
  t.match(w.stdout.records[0], { type: 'zoo', name: 'lenet', parameters: 431_080 })
})

t.test('mesh model show prints layers, shapes, parameters and multiply-adds', async t => {
  const w = world(t)
  t.equal(await w.mesh('model', 'show', 'lenet'), 0)
  t.match(w.stdout.text, /LAYER +OPERATOR +SHAPE +PARAMETERS +MULTIPLY-ADDS/)
  t.match(w.stdout.text, /conv2 +Conv +1×50×8×8 +25,050 +1,600,000/)
  t.match(w.stdout.lines.at(-1), '431,080 parameters, 2,293,000 multiply-adds per sample')
  const json = world(t)
  t.equal(await json.mesh('model', 'show', 'lenet', '--input', '3x32x32', '--classes', '7', '--json'), 0)
  t.match(json.stdout.records[0], { type: 'layer', name: 'conv1', op: 'Conv', shape: [1, 20, 28, 28] })
  t.match(json.stdout.records.at(-1), { type: 'model', outputs: ['logits'], parameters: 655_577, inputs: [{ shape: [3, 32, 32] }] })
})

t.test('a zoo model converts to YAML, prototxt, JSON and ONNX, and back', async t => {
  const w = world(t)
  const steps = [
    ['lenet', 'a.yaml'],
    ['a.yaml', 'b.prototxt'],
    ['b.prototxt', 'c.json'],
    ['c.json', 'd.onnx'],
    ['d.onnx', 'e.yml']
  ] as const
  for (const [from, to] of steps) t.equal(await w.mesh('model', 'convert', from, to), 0, `${from} to ${to}: ${w.stderr.text}`)
  t.equal(w.stderr.lines.length, 1, 'one warning')
  t.match(w.stderr.text, /e\.yml leaves out the weights/)
  for (const [, file] of steps) {
    const one = world(t)
    t.equal(await one.mesh('model', 'show', join(w.folder, file)), 0)
    t.match(one.stdout.lines.at(-1), '431,080 parameters, 2,293,000 multiply-adds per sample', file)
  }
})

t.test('a loss that the target format cannot express is reported', async t => {
  const w = world(t)
  const net = `name: "net"
    layer { name: "data" type: "MemoryData" top: "data" top: "label" memory_data_param { batch_size: 2 channels: 1 height: 4 width: 4 } }
    layer { name: "ip" type: "InnerProduct" bottom: "data" top: "ip" inner_product_param { num_output: 1 } }
    layer { name: "loss" type: "EuclideanLoss" bottom: "ip" bottom: "label" top: "loss" }`
  writeFileSync(join(w.folder, 'net.prototxt'), net)
  t.equal(await w.mesh('model', 'convert', 'net.prototxt', 'net.yaml'), 0, w.stderr.text)
  t.match(w.stderr.lines, [/net\.yaml leaves out its EuclideanLoss: choose the loss with --loss/])
  w.stderr.text = ''
  writeFileSync(join(w.folder, 'm.yaml'), 'input: [1, 4, 4]\nlayers: [{type: innerProduct, name: ip, outputs: 1}]\ntraining: {loss: mse}\n')
  t.equal(await w.mesh('model', 'convert', 'm.yaml', 'm.prototxt'), 0, w.stderr.text)
  t.match(w.stderr.text, /leaves out its loss 'mse': the net has SoftmaxWithLoss/)
})

t.test('a Caffe net with a mean file and batch normalization can be shown and converted both ways', async t => {
  const w = world(t)
  const net = `name: "net"
    layer { name: "data" type: "MemoryData" top: "data" top: "label" memory_data_param { batch_size: 2 channels: 3 height: 8 width: 8 } transform_param { MEAN } }
    layer { name: "c" type: "Convolution" bottom: "data" top: "c" convolution_param { num_output: 4 kernel_size: 3 } }
    layer { name: "norm" type: "BatchNorm" bottom: "c" top: "c" }
    layer { name: "s" type: "Scale" bottom: "c" top: "c" param { lr_mult: 2 } scale_param { bias_term: true } }
    layer { name: "ip" type: "InnerProduct" bottom: "c" top: "ip" inner_product_param { num_output: 10 } }`
  writeFileSync(join(w.folder, 'file.prototxt'), net.replace('MEAN', 'mean_file: "mean.binaryproto"'))
  writeFileSync(join(w.folder, 'values.prototxt'), net.replace('MEAN', 'scale: 0.5 mean_value: 1 mean_value: 2 mean_value: 3'))
  t.equal(await w.mesh('model', 'show', 'file.prototxt'), 0, w.stderr.text)
  t.match(w.stdout.lines.at(-1), /^1,570 parameters/)
  t.equal(await w.mesh('model', 'convert', 'file.prototxt', 'a.yaml'), 0)
  t.match(w.stderr.lines, [/a\.yaml leaves out the mean of its mean_file 'mean\.binaryproto'/])
  for (const [from, to] of [
    ['values.prototxt', 'b.yaml'],
    ['b.yaml', 'c.prototxt'],
    ['c.prototxt', 'd.yaml']
  ] as const) {
    t.equal(await w.mesh('model', 'convert', from, to), 0, w.stderr.text)
  }
  // The names in the data transformation are generated.
  const text = (name: string) => readFileSync(join(w.folder, name), 'utf8').replace(/name: \w+_\d+,/g, '')
  t.match(text('b.yaml'), /type: batchNorm,\s+name: norm,\s+momentum: 0.999,\s+weight: {lrMult: 2/)
  t.match(text('c.prototxt'), /transform_param \{\s+scale: 0.5\s+mean_value: 1\s+mean_value: 2\s+mean_value: 3\s+}/)
  t.equal(text('d.yaml'), text('b.yaml'), 'there and back')
})

t.test('a trained Caffe net keeps its weights when converted to ONNX and back', async t => {
  const w = world(t)
  const path = (name: string) => join(w.folder, name)
  const shape = [2, 7, 7]
  const text = `layer { name: "d" type: "MemoryData" top: "d" top: "l" memory_data_param { batch_size: 2 channels: 2 height: 7 width: 7 }
      transform_param { scale: 0.5 mean_value: 1 mean_value: 2 } }
    layer { name: "c" type: "Convolution" bottom: "d" top: "c" convolution_param { num_output: 4 kernel_size: 3 } }
    layer { name: "n" type: "BatchNorm" bottom: "c" top: "c" }
    layer { name: "s" type: "Scale" bottom: "c" top: "c" scale_param { bias_term: true } }
    layer { name: "p" type: "PReLU" bottom: "c" top: "c" }
    layer { name: "r" type: "LRN" bottom: "c" top: "r" lrn_param { local_size: 3 norm_region: WITHIN_CHANNEL } }
    layer { name: "i" type: "InnerProduct" bottom: "r" top: "i" inner_product_param { num_output: 4 transpose: true } }`
  const rng = createRng(1)
  const { train } = caffeModel(parseNet(text, 'net'), { shape })
  const blobs = writeWeights('net', train, name => {
    const { shape } = train.graph.parameters.get(name) ?? train.graph.states.get(name)!
    return { shape, data: Float32Array.from({ length: shape.reduce((a, b) => a * b, 1) }, () => 0.5 + rng.float()) }
  })
  writeFileSync(path('a.prototxt'), text)
  writeFileSync(path('a.caffemodel'), Buffer.concat(blobs))
  const convert = async (...args: string[]) => t.equal(await w.mesh('model', 'convert', ...args), 0, w.stderr.text)
  await convert('a.prototxt', 'new.onnx')
  t.match(w.stderr.lines, [/new\.onnx has untrained initial weights.*--weights/])
  w.stderr.text = ''
  await convert('a.prototxt', 'b.onnx', '--weights', 'a.caffemodel')
  await convert('b.onnx', 'c.prototxt')
  t.match(w.stdout.lines.slice(-2), [/^wrote .*c\.prototxt/, /^wrote .*c\.caffemodel/])
  await convert('c.prototxt', 'd.onnx', '--weights', 'c.caffemodel')
  t.equal(w.stderr.text, '', 'nothing is left out')
  const data = new Tensor(
    'float32',
    Float32Array.from({ length: 3 * 98 }, () => rng.int(256)),
    [3, ...shape]
  )
  const scores = async (name: string) => {
    const session = await InferenceSession.create(path(name))
    const { data: found } = (await session.run({ [session.inputNames[0]!]: data }))[session.outputNames[0]!]!
    return Array.from(found as Float32Array)
  }
  const [first, last, other] = [await scores('b.onnx'), await scores('d.onnx'), await scores('new.onnx')]
  const distance = (to: number[]) => Math.max(...first.map((v, i) => Math.abs(v - to[i]!) / Math.max(1, Math.abs(v))))
  t.ok(distance(last) < 1e-5, `${distance(last)}`)
  t.ok(distance(other) > 0.01, 'which an untrained one does not give')
  const file = train.blobs.get('i')![0]!
  t.equal(loadOnnx(readFileSync(path('b.onnx'))).parameters.get(file)?.filler.type, 'given')
  t.equal(await w.mesh('model', 'convert', 'lenet', 'x.onnx', '--weights', 'a.caffemodel'), 2)
  t.match(w.stderr.text, /--weights requires a Caffe net/)

  const stored = loadOnnx(readFileSync(path('b.onnx'))).parameters.get(file)!
  const values = new Float32Array(stored.shape.reduce((a, b) => a * b)).fill(0.5)
  await writeSafetensors(path('w.safetensors'), [{ name: file, shape: stored.shape, data: values }])
  t.equal(await w.mesh('model', 'convert', 'b.onnx', 'x.onnx', '--weights', 'w.safetensors'), 0)
  t.same(loadOnnx(readFileSync(path('x.onnx'))).parameters.get(file)!.filler, { type: 'given', values })
  t.match(w.stderr.text, /are missing in w.safetensors/)
  t.equal(await w.mesh('model', 'convert', 'b.onnx', 'y.onnx', '--weights', 'missing.safetensors'), 2)
})

t.test('a model that cannot be read, written or expressed gives a one-line error', async t => {
  const w = world(t)
  const refused = async (message: RegExp, ...args: string[]) => {
    w.stderr.text = ''
    t.equal(await w.mesh('model', ...args), 2, args.join(' '))
    t.match(w.stderr.text, message)
    t.equal(w.stderr.lines.length, 1)
  }
  writeFileSync(join(w.folder, 'bad.yaml'), 'layers:\n  - {type: relo}')
  writeFileSync(join(w.folder, 'open.yaml'), 'layers:\n  - {type: innerProduct, outputs: classes}')
  await refused(/there is no model 'foo'/, 'show', 'foo')
  await refused(/'net\.txt' is not a model: .*\.prototxt/, 'show', 'net.txt')
  await refused(/nothing\.onnx cannot be read/, 'show', 'nothing.onnx')
  await refused(/bad\.yaml:2:12: .*'relo'.*did you mean 'relu'/, 'show', 'bad.yaml')
  await refused(/open\.yaml: .*does not specify its input shape/, 'show', 'open.yaml')
  await refused(/--input takes the shape/, 'show', 'lenet', '--input', 'big')
  await refused(/layer 'positions' \(positionalEmbedding\)/, 'convert', 'gpt-nano', 'a.prototxt')
  t.notOk(existsSync(join(w.folder, 'a.prototxt')))
  await refused(/lenet\.txt': the name must end in one of/, 'convert', 'lenet', 'lenet.txt')
  await refused(/bad\.yaml exists; --force/, 'convert', 'lenet', 'bad.yaml')
  t.equal(await w.mesh('model', 'convert', 'open.yaml', 'bad.yaml', '--force', '--input', '4', '--classes', '3'), 0)
  t.match(readFileSync(join(w.folder, 'bad.yaml'), 'utf8'), /input: \[4\][\s\S]*outputs: 3/)
})
