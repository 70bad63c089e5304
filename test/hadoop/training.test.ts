// Trains with the data, the model and the results on a real HDFS. The commands of docs/data/hdfs.md run as they are written.
import { join } from 'node:path'
import t from 'tap'
import { openDataset } from '../../datasets/index.ts'
import { datum, sequenceFile, text } from '../datasets/containers/write.ts'
import { noise, writeFiles } from '../datasets/storage/contract.ts'
import { remote, setEnv } from '../datasets/storage/servers.ts'
import { findPython } from '../interop/support/programs.ts'
import { Cluster, ended, jsonLines, until } from '../processes/cluster.ts'
import { findHadoop, startHdfs } from './cluster.ts'
import { guideBlock, PATIENTS, shell } from './user.ts'

/** Returns a SequenceFile of square images, in which the first half of each image of class 1 is bright. */
function images(count: number, size: number, seed: number): Buffer {
  const area = size * size
  const pixels = noise(count * area, seed)
  const image = (i: number) =>
    pixels.subarray(i * area, (i + 1) * area).map((value, at) => (i % 2 && at < area / 2 ? value | 128 : value & 127))
  return sequenceFile(
    'Text',
    Array.from({ length: count }, (_, i) => [text(`${i}`), datum([1, size, size], image(i), i % 2)])
  )
}

/** Encodes a BlobProto of 1×1×8×8 values, which are all `value`. */
const mean = (value: number): Buffer =>
  Buffer.concat([Buffer.from('08011001180820082a8002', 'hex'), Buffer.from(new Float32Array(64).fill(value).buffer)])

t.setTimeout(1_200_000)
t.test('training on HDFS', { skip: findHadoop().skip, timeout: 1_200_000 }, async t => {
  const hdfs = await startHdfs(t, { dataNodes: 2, failover: true, properties: { 'dfs.namenode.accesstime.precision': 1 } })
  setEnv(t, hdfs.env)
  const put = (files: Record<string, Uint8Array | string>, folder: string) =>
    hdfs.dfs('-put', writeFiles(join(hdfs.folder, 'uploads', folder), files), `/user/ada/${folder}`)
  const succeeds = async (script: string) => {
    const { code, text, records } = await shell(hdfs, script)
    if (code !== 0) throw new Error(`exit code ${code}: ${text}`)
    return { text, results: records.filter(record => record.type === 'result') }
  }
  const rowsOf = async (uri: string) => {
    const dataset = await openDataset(`${uri}?label=id&task=regression&test-fraction=0`)
    await dataset.close()
    return dataset.train.count
  }

  await t.test("the guide's commands train, resume and predict", { timeout: 600_000 }, async t => {
    writeFiles(hdfs.folder, { 'patients.csv': PATIENTS })
    const { results } = await succeeds(guideBlock('--resume'))
    const out = 'hdfs:///user/ada/runs/first'
    t.match(results, [
      { state: 'done', out },
      { state: 'done', out, step: 2 * results[0].step }
    ])
    t.match(await hdfs.dfs('-ls', '/user/ada/runs/first'), / ada .*\/model.onnx\n/)
    t.ok((await rowsOf('hdfs:///user/ada/predictions.parquet')) > 0)
    const mistakes = {
      '--data hdfs:///user/ada/gone.csv': /there is no file or folder 'hdfs:\/\/\/user\/ada\/gone.csv'/,
      '--data hdfs:/user/ada/patients.csv': /write it as hdfs:\/\/\/user\/ada\/patients.csv/,
      '--data digits --out hdfs:/user/ada/run': /write it as hdfs:\/\/\/user\/ada\/run/,
      '--data digits --out hdfs://lib/run': /there is no name service 'lib'/,
      '--data digits --out hdfs:///run': /Permission denied: user=ada/
    }
    for (const [flags, message] of Object.entries(mistakes)) {
      const { code, text } = await shell(hdfs, `mesh train --model mlp ${flags}`)
      t.match({ code, text, lines: text.trim().split('\n').length }, { code: 2, text: message, lines: 1 }, flags)
    }
  })

  await t.test('a solver finds its net, mean file, weights, snapshot and data on HDFS', { timeout: 600_000 }, async t => {
    await put({ 'train/part-00000': images(64, 8, 1), 'train/_SUCCESS': '', 'test/part-00000': images(32, 8, 2) }, 'images')
    const layer = guideBlock('MemoryData').replace(/}\n$/, 'transform_param { scale: 0.01 mean_file: "means/mean.binaryproto" } }\n')
    const net = `${layer} ${layer.replace('TRAIN', 'TEST').replace('hdfs:///user/ada/images/train', 'images/test')}
      layer { name: "ip1" type: "InnerProduct" bottom: "data" top: "ip1" inner_product_param { num_output: 2 } }
      layer { name: "loss" type: "SoftmaxWithLoss" bottom: "ip1" bottom: "label" top: "loss" }`
    const solver = 'net: "caffe/net.prototxt" base_lr: 0.05 lr_policy: "fixed" test_iter: 2 test_interval: 12 snapshot_prefix: "net"'
    const files = {
      'solver.prototxt': `${solver} max_iter: 12`,
      'longer.prototxt': `${solver} max_iter: 16 weights: "hdfs:/user/ada/runs/caffe/checkpoints/00000012/net_iter_12.caffemodel"`,
      'broken.prototxt': `${solver.replace('net.prototxt', 'gone.prototxt')} max_iter: 1`,
      'net.prototxt': net,
      'means/mean.binaryproto': mean(96)
    }
    await put(files, 'caffe')
    const { results, text } = await succeeds(guideBlock('--solver'))
    t.match(results[0], { state: 'done', step: 12, accuracy: 1 })
    t.notMatch(text, /was not found|takes its place/)
    t.match(await hdfs.dfs('-ls', '/user/ada/runs/caffe/model'), 'mean.binaryproto')
    t.ok((await rowsOf('hdfs:///user/ada/features.parquet')) > 0)

    const snapshot = 'hdfs://lab/user/ada/runs/caffe/checkpoints/00000012/net_iter_12.solverstate'
    const resumed = await succeeds(`mesh train --model hdfs://lab/user/ada/caffe/longer.prototxt --snapshot ${snapshot} --out local`)
    t.match(resumed.results, [{ state: 'done', step: 16, accuracy: 1 }])
    const broken = await shell(hdfs, 'mesh train --solver hdfs:///user/ada/caffe/broken.prototxt')
    t.match(broken, { code: 2, text: /hdfs:\/\/\/user\/ada\/caffe\/broken.prototxt.*gone.prototxt' was not found/ })
  })

  const python = findPython('torch')
  await t.test('a PyTorch module on HDFS is trained, and its run is tested', { skip: python.skip, timeout: 600_000 }, async t => {
    await put({ 'net.py': 'from torch import nn\n\ndef build():\n    return nn.Linear(2, 2)\n', 'patients.csv': PATIENTS }, 'torch')
    const [folder, flags] = ['hdfs:///user/ada/torch', `--trainers 1 --python ${python.path}`]
    const data = `--data ${folder}/patients.csv --label diagnosis`
    const { results } = await succeeds(`mesh train --model ${folder}/net.py:build ${data} --lr 0.5 --epochs 2 ${flags} --out ${folder}/run`)
    const tested = await shell(hdfs, `mesh test ${folder}/run ${flags}`)
    t.match(tested, { code: 0 })
    t.match([results[0], tested.records.find(record => record.type === 'test')], [{ state: 'done' }, { accuracy: 1 }])
  })

  await t.test('a job on two nodes continues through the death of a DataNode and of the active NameNode', { timeout: 600_000 }, async t => {
    const count = 512
    await put({ 'train.seq': images(count, 192, 3), 'test.seq': images(32, 192, 4) }, 'large')
    // The data is larger than the blocks that a trainer keeps in memory, so the trainers read from HDFS in every step.
    setEnv(t, { GRADMESH_CACHE_SIZE: '0' })
    const cluster = await Cluster.create(t, { batchMs: 500 })
    const [first] = [await cluster.join('first'), await cluster.join('second')]
    await cluster.members(2)
    const out = 'hdfs://lab/user/ada/runs/faults'
    const flags = `--model mlp?hidden=4 --data hdfs://lab/user/ada/large --trainers 2 --batch 4 --lr 0.0001 --epochs 1 --checkpoint-every 4 --out ${out}`
    const { child, output } = cluster.command(['train', ...flags.split(' '), '--node', join(cluster.folder, first.name), '--json'])
    const storage = remote(t)
    const uploaded = (step: number) =>
      until(
        `the checkpoint of step ${step}`,
        () => {
          if (child.exitCode !== null) throw new Error(output())
          return storage.stat(`${out}/checkpoints/${String(step).padStart(8, '0')}/manifest.json`)
        },
        300_000
      )
    await uploaded(4)
    await hdfs.command('kill-datanode', '0')
    await uploaded(12)
    await hdfs.command('kill-namenode')
    t.notMatch(output(), '"result"', 'the job is still running')
    const failedOver = Date.now()
    cluster.setBatchTime()
    await ended(child)

    t.equal(child.exitCode, 0, child.exitCode === 0 ? 'it succeeds' : output())
    t.match(jsonLines(output()).at(-1), { type: 'result', state: 'done', step: count / 8, model: `${out}/model.onnx` })
    t.ok(Number(await hdfs.dfs('-stat', '%X', '/user/ada/large/train.seq')) > failedOver, 'data was read after the failures')
    const [metrics] = (await storage.list(`${out}/metrics.jsonl`)).files
    const events = jsonLines(Buffer.from(await storage.read(metrics, 0, metrics.size)).toString())
    t.match(
      events.findLast(event => event.type === 'epoch'),
      { committed: count, duplicated: 0 }
    )
    t.equal(events.filter(event => event.type === 'generation').length, 1, 'no trainer has failed')
  })
})
