// Tests model files from the command line. An invalid model gives one line that names the file and the location, and exit code 2.
import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { create, fromBinary, toBinary } from '@bufbuild/protobuf'
import t, { type Test } from 'tap'
import { jobSpec } from '../../library/job-spec.ts'
import {
  AttributeProtoSchema,
  type ModelProto,
  ModelProtoSchema,
  StringStringEntryProtoSchema,
  TensorProtoSchema
} from '../../models/onnx/pb/onnx_pb.ts'
import { network } from '../training/model/network.ts'
import { embedder, goodFiles, goodRun } from './fake-node.ts'
import { TestWorld } from './world.ts'

const sound = network()

function damaged(change: (model: ModelProto) => void): Uint8Array {
  const model = fromBinary(ModelProtoSchema, sound)
  change(model)
  return toBinary(ModelProtoSchema, model)
}

/** Stores the convolution's weights in an external file. */
function external(location: string): Uint8Array {
  return damaged(model => {
    const tensor = model.graph!.initializer.find(i => i.name === 'conv.w')!
    tensor.rawData = undefined
    tensor.dataLocation = 1
    tensor.externalData = [create(StringStringEntryProtoSchema, { key: 'location', value: location })]
  })
}

async function refused(t: Test, bytes: Uint8Array, message: RegExp, name = 'net.onnx'): Promise<void> {
  const w = new TestWorld()
  t.teardown(() => w.close())
  mkdirSync(join(w.folder, 'models'))
  const path = join(w.folder, 'models', name)
  writeFileSync(path, bytes)
  writeFileSync(join(w.folder, 'outside.bin'), new Uint8Array(400))
  t.equal(await w.mesh('train', '--model', path, '--data', 'digits'), 2)
  const { lines } = w.stderr
  t.equal(lines.length, 1, lines.join('\n'))
  t.match(lines[0], message)
  t.ok(lines[0]!.includes(path), `names the file: ${lines[0]}`)
}

t.test('a truncated file is refused', async t => {
  for (const length of [0, 20, 700]) await refused(t, sound.subarray(0, length), /truncated|no graph/)
})

t.test('a file of another format is refused', async t => {
  await refused(t, Buffer.from('<html>moved</html>'), /not an ONNX file/)
})

t.test('a cyclic graph is refused', async t => {
  const bytes = damaged(model => {
    model.graph!.node[0]!.input[0] = model.graph!.node[1]!.output[0]!
  })
  await refused(t, bytes, /cycle through or before node Conv/)
})

t.test('wrong types are refused', async t => {
  const bytes = damaged(model => {
    const tensor = model.graph!.initializer.find(i => i.name === 'ip.w')!
    tensor.dataType = 7
    tensor.rawData = new Uint8Array(8 * 2560)
  })
  await refused(t, bytes, /node MatMul.*one element type, not float32 and int64/)
})

t.test('wrong shapes are refused', async t => {
  const bytes = damaged(model => {
    model.graph!.initializer.find(i => i.name === 'ip.w')!.dims = [128n, 20n]
  })
  await refused(t, bytes, /node MatMul .*'.*\[/)
})

t.test('a bias whose length differs from the number of outputs is refused', async t => {
  const bytes = damaged(model => {
    const conv = model.graph!.node.find(n => n.opType === 'Conv')!
    model.graph!.initializer.push(create(TensorProtoSchema, { name: 'b', dims: [3n], dataType: 1, rawData: new Uint8Array(12) }))
    conv.input.splice(2, 1, 'b')
  })
  await refused(t, bytes, /node Conv .*input 2 has the shape \[3\], but must have \[\d+\]/)
})

t.test('missing initializers are refused', async t => {
  const bytes = damaged(model => {
    model.graph!.initializer = model.graph!.initializer.filter(i => i.name !== 'conv.w')
  })
  await refused(t, bytes, /node Conv 'Conv_0' reads 'conv.w', which no input, initializer or node produces/)
})

t.test("external data that is missing or outside the model's folder is refused", async t => {
  await refused(t, external('weights.bin'), /data file 'weights.bin' of tensor 'conv.w' does not exist/)
  await refused(t, external('../outside.bin'), /data file '..\/outside.bin' of tensor 'conv.w' is outside/)
  await refused(t, external('/etc/hostname'), /data file '\/etc\/hostname' of tensor 'conv.w' must be a path inside/)
})

t.test('a Caffe net with unbalanced braces or an unknown field or value is refused', async t => {
  const net = (text: string) => Buffer.from(`name: "net"\nlayer { name: "data" type: "Data" top: "data" top: "label" ${text} }`)
  await refused(t, net('data_param {'), /net\.prototxt:2:\d+: the file ends before the '}'/, 'net.prototxt')
  await refused(t, net('botom: "x"'), /net\.prototxt:2:\d+: LayerParameter has no field 'botom'; did you mean 'bottom'/, 'net.prototxt')
  await refused(t, net('include { phase: TSET }'), /net\.prototxt:2:\d+: 'phase' takes one of TRAIN, TEST/, 'net.prototxt')
})

t.test('unknown operators, operator sets and control flow are refused', async t => {
  const changed = (change: (model: ModelProto) => void) => damaged(change)
  await refused(
    t,
    changed(model => {
      model.graph!.node[1]!.opType = 'Whatever'
    }),
    /operator Whatever '.*' is unknown/
  )
  await refused(
    t,
    changed(model => {
      model.opsetImport[0]!.version = 7n
    }),
    /operator set 7 is not supported; convert the model to a version from 9 to 26/
  )
  await refused(
    t,
    changed(model => {
      model.graph!.node[1]!.attribute.push(create(AttributeProtoSchema, { name: 'then_branch', type: 5 }))
    }),
    /node Relu '.*': attribute 'then_branch'/
  )
})

t.test('a missing file and an unknown loss are refused', async t => {
  const w = new TestWorld()
  t.teardown(() => w.close())
  t.equal(await w.mesh('train', '--model', 'absent.onnx', '--data', 'digits'), 2)
  t.equal(await w.mesh('train', '--model', 'lenet', '--data', 'digits', '--loss', 'hinge'), 2)
  t.equal(w.stderr.lines.length, 2)
  t.match(w.stderr.lines, [/absent\.onnx cannot be read \(ENOENT\)/, /unknown loss 'hinge'; choose one of softmax-ce/])
})

t.test('a run resumes from its own copy of the model, whatever happened to the original file', async t => {
  const w = new TestWorld()
  t.teardown(() => w.close())
  const { started, startEmbedded } = embedder(w.folder, { events: goodRun(), files: goodFiles })
  w.startEmbedded = startEmbedded
  const run = join(w.folder, 'run')
  mkdirSync(join(run, 'checkpoints', '00000020'), { recursive: true })
  mkdirSync(join(run, 'model'))
  writeFileSync(join(run, 'checkpoints', '00000020', 'manifest.json'), '{}')
  const spec = jobSpec({ model: join(w.folder, 'gone', 'my net.onnx'), data: 'digits', trainers: 1 }, w.folder)
  writeFileSync(join(run, 'config.json'), JSON.stringify({ job: 'j', spec }))
  t.equal(await w.mesh('train', '--resume', run), 2, 'without the copy there is no model')
  t.match(w.stderr.lines, [/gone.my net\.onnx cannot be read/])
  writeFileSync(join(run, 'model', 'my_net.onnx'), sound)
  t.equal(await w.mesh('train', '--resume', run), 0, w.stderr.text)
  t.equal(started[0]?.node.submitted[0]?.model, join(run, 'model', 'my_net.onnx'))
})
