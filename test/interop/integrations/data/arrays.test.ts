import { writeFileSync } from 'node:fs'
import t from 'tap'
import { openDataset } from '../../../../datasets/index.ts'
import { caffeSource } from '../../../../training/model/caffe.ts'
import { findPython, runPython } from '../../support/programs.ts'

const python = findPython('numpy', 'h5py', 'tokenizers', 'PIL')

interface Expected {
  cases: Record<string, { x: number[]; y: number[]; test: number; names: string[] | null }>
  refused: Record<string, string>
  tables: Record<string, Record<string, number[]>>
}

t.test('files written by NumPy, h5py and tokenizers give the same values as in Python', { skip: python.skip }, async t => {
  const folder = t.testdir()
  const { cases, refused, tables }: Expected = JSON.parse(await runPython(python.path, new URL('arrays.py', import.meta.url), [folder]))
  const open = (uri: string) => openDataset(uri, { dataRoots: [folder] })
  const loadAll = async (uri: string) => {
    const dataset = await open(uri)
    const batch = await dataset.train.load(Array.from({ length: dataset.train.count }, (_, id) => id))
    await dataset.close()
    return { dataset, ...batch }
  }

  for (const [uri, { x, y, test, names }] of Object.entries(cases)) {
    const { dataset, inputs, labels } = await loadAll(uri)
    const found = [inputs['data']!.data.join(), labels.data.join(), dataset.test.count, dataset.classNames ?? null, dataset.targets]
    t.strictSame(found, [x.join(), y.join(), test, names, undefined], uri)
  }
  for (const [uri, pattern] of Object.entries(refused)) await t.rejects(open(uri), { exitCode: 2, message: new RegExp(pattern) }, uri)
  for (const [uri, expected] of Object.entries(tables)) {
    const { dataset, inputs } = await loadAll(uri)
    t.strictSame(Object.fromEntries(Object.entries(inputs).map(([name, { data }]) => [name, [...data]])), expected, uri)
    t.match(dataset.notes!.join(), /of 12 sampled texts .* have more than 14 tokens/)
    t.match(dataset.preprocessing!.inputs[0]!.settings, { tokenizer: /"WordPiece"/, maxLength: 14, padding: 3 })
  }

  const { dataset: short, inputs: tokens } = await loadAll('pairs.csv?tokenizer=bert.json')
  t.strictSame(short.shape, [2 * tokens['input_ids']!.shape[1]!], 'the default limit is twice the longest text')

  const layer = (type: string, rest: string) => `layer { name: "${type}" type: "${type}" ${rest} }\n`
  const source = layer('HDF5Data', 'top: "data" top: "label" hdf5_data_param { source: "data/list.txt" batch_size: 4 }')
  const scores = layer('InnerProduct', 'bottom: "data" top: "scores" inner_product_param { num_output: 3 }')
  for (const [loss, targets] of [
    ['SoftmaxWithLoss', undefined],
    ['EuclideanLoss', true]
  ] as const) {
    const net = `${folder}/caffe/net.prototxt`
    writeFileSync(net, source + scores + layer(loss, 'bottom: "scores" bottom: "label" top: "loss"'))
    const { dataset } = await loadAll((await caffeSource.data!(net))!)
    t.match(dataset, { shape: [2, 3, 2], targets, test: { count: 12 } }, `an HDF5Data layer names the data of a net with ${loss}`)
  }

  const large = await open('large.h5')
  const { inputs, labels } = await large.train.load([4499, 0, 2100])
  t.strictSame(
    [0, 1000, 2999].map(at => inputs['data']!.data[at]),
    [4499, 0, 2100],
    'a large compressed array is read in blocks'
  )
  t.strictSame([...labels.data], [4499 % 7, 0, 0])
  await large.close()
})
