// Runs the commands of docs/deploy/yarn.md as they are written, on a real ResourceManager and three NodeManagers.
import { execFileSync } from 'node:child_process'
import { copyFileSync, existsSync, mkdirSync, readdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { gunzipSync } from 'node:zlib'
import sharp from 'sharp'
import t from 'tap'
import { FASHION_MNIST_DEBIAN } from '../../datasets/fashion-mnist.ts'
import { StandInGpus, skip as withoutGpus } from '../cuda/stand-in.ts'
import { javaPair, sequenceFile } from '../datasets/containers/write.ts'
import { findPython, findSparkPython } from '../interop/support/programs.ts'
import { jsonLines, SLOW_DEVICE, until } from '../processes/cluster.ts'
import { findHadoop, startHdfs } from './cluster.ts'
import { executorEnv, guideCommand, type Submission, Yarn } from './yarn.ts'

const timeout = 900_000
/** At this pace, the jobs below would take longer than the time limit. */
const SLOW_BATCH_MS = 1000
const STEPS = 1000

const SOLVER = `net: "net.prototxt"
base_lr: 0.02 momentum: 0.9 lr_policy: "inv" gamma: 0.001 power: 0.75
max_iter: ${STEPS} test_iter: 5 test_interval: ${STEPS} snapshot: ${STEPS} display: 100 solver_mode: GPU
`
const dataLayer = (phase: string, batch: number) => `layer {
  name: "data" type: "MemoryData" top: "data" top: "label" include { phase: ${phase} }
  source_class: "com.yahoo.ml.caffe.SeqImageDataSource"
  memory_data_param { source: "hdfs:///user/ada/${phase.toLowerCase()}" batch_size: ${batch} channels: 1 height: 28 width: 28 }
  transform_param { scale: 0.00390625 }
}`
const NET = `${dataLayer('TRAIN', 8)}
${dataLayer('TEST', 100)}
layer { name: "pool" type: "Pooling" bottom: "data" top: "pool" pooling_param { pool: AVE kernel_size: 2 stride: 2 } }
layer { name: "ip1" type: "InnerProduct" bottom: "pool" top: "ip1" inner_product_param { num_output: 32 weight_filler { type: "xavier" } } }
layer { name: "relu1" type: "ReLU" bottom: "ip1" top: "ip1" }
layer { name: "ip2" type: "InnerProduct" bottom: "ip1" top: "ip2" inner_product_param { num_output: 10 weight_filler { type: "xavier" } } }
layer { name: "loss" type: "SoftmaxWithLoss" bottom: "ip2" bottom: "label" top: "loss" }
`
const TORCH_NET = `import torch

def build():
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(784, 10))
`

/** Writes Fashion-MNIST's first images as CaffeOnSpark's tools do, in parts of 500. */
async function writeSequenceFiles(folder: string, split: 'train' | 't10k', count: number): Promise<void> {
  const [images, labels] = ['images-idx3', 'labels-idx1'].map(name =>
    gunzipSync(readFileSync(join(FASHION_MNIST_DEBIAN, `${split}-${name}-ubyte.gz`)))
  )
  const records: [Buffer, Uint8Array][] = []
  for (let i = 0; i < count; i++) {
    const image = sharp(images.subarray(16 + 784 * i, 16 + 784 * (i + 1)), { raw: { width: 28, height: 28, channels: 1 } })
    records.push([javaPair(`${i}.png`, String(labels[8 + i])), await image.toColourspace('b-w').png().toBuffer()])
  }
  mkdirSync(folder)
  for (let part = 0; part < count / 500; part++)
    writeFileSync(join(folder, `part-0000${part}`), sequenceFile('BytesWritable', records.slice(500 * part, 500 * (part + 1))))
}

const python = findSparkPython()
const torch = findPython('torch')
const skip = findHadoop().skip || python.skip || (!existsSync(FASHION_MNIST_DEBIAN) && 'run apt-get install dataset-fashion-mnist')

t.setTimeout(6 * timeout)
if (skip) t.skip('the guide for YARN', { skip })
else await testGuide()

async function testGuide(): Promise<void> {
  const hdfs = await startHdfs(t)
  const yarn = await Yarn.start(t, hdfs, python.path, ['', 'training'])
  const write = (name: string, text: string) => writeFileSync(join(yarn.home, name), text, { mode: 0o755 })
  await yarn.run(t, guideCommand('mesh pack'))

  /** Waits until the application's job has trained on this many trainers, and returns its status. */
  const training = (submission: Submission, trainers: number, after = { generation: -1, step: 0 }) =>
    until(
      `the job trains on ${trainers}`,
      async () => {
        if (submission.code !== undefined) throw new Error(`the application has ended early:\n${yarn.outputOf(submission)}`)
        const job = await yarn.job()
        return job?.members.length === trainers && job.generation > after.generation && job.step > after.step ? job : undefined
      },
      timeout
    )
  const leftovers = () => [
    ...yarn.processes().filter(({ args }) => args.some(arg => arg.endsWith('bin/node'))),
    ...readdirSync(join(yarn.home, 'tmp')).filter(name => name.startsWith('gradmesh-'))
  ]

  await t.test('a Caffe solver trains through the loss of a container, and MLlib uses its features', { timeout }, async t => {
    write('solver.prototxt', SOLVER)
    write('net.prototxt', NET)
    await writeSequenceFiles(join(yarn.home, 'train'), 'train', 2000)
    await writeSequenceFiles(join(yarn.home, 'test'), 't10k', 500)
    await hdfs.dfs('-put', join(yarn.home, 'train'), join(yarn.home, 'test'), '/user/ada')
    yarn.setBatchTime(SLOW_BATCH_MS)
    // Many clusters turn this on for all applications.
    const submission = yarn.submit(guideCommand('--solver'), { defaults: { 'spark.dynamicAllocation.enabled': 'true' } })
    const before = await training(submission, 2)
    const [victim, survivor] = yarn.executorNodes()
    t.match(victim.args[0], /nodemanager\d\/local\/.*gradmesh.tar.gz\/bin\/node$/, 'a node runs from the archive that YARN has unpacked')
    t.match(victim.env, { HADOOP_CONF_DIR: /__hadoop_conf__$/, HADOOP_USER_NAME: 'ada', HADOOP_TOKEN_FILE_LOCATION: /container_tokens$/ })

    yarn.killContainer(victim)
    const without = await training(submission, 1, before)
    const replaced = await training(submission, 2, without)
    const containers = yarn.executorNodes().map(({ env }) => env.CONTAINER_ID)
    t.match(containers.sort(), { length: 2, 0: survivor.env.CONTAINER_ID }, 'the other node has kept running')
    t.notOk(containers.includes(victim.env.CONTAINER_ID), 'the second trainer is in a new container')
    t.equal(replaced.job, before.job)
    yarn.setBatchTime(0)
    const output = await yarn.run(t, submission)
    t.match(output, 'wrote 2,000 rows to hdfs:///user/ada/features.parquet')
    t.same(leftovers(), [], 'no node and no state folder is left')

    const events = jsonLines(await hdfs.dfs('-cat', '/user/ada/run/metrics.jsonl'))
    const { step, accuracy } = events.findLast(event => event.type === 'evaluation')
    t.equal(step, STEPS)
    t.ok(accuracy > 0.7, `the net's accuracy is ${accuracy}`)
    t.match(await hdfs.dfs('-ls', '-R', '/user/ada/run'), /ada .*\.caffemodel\n[\s\S]* ada .*run\/model\.onnx\n/)

    const printed = await yarn.run(t, guideCommand('regression.py'), 0, { withPackages: true })
    const regression = Number(/^accuracy (.*)/m.exec(printed)?.[1])
    t.ok(regression > 0.6, `the regression's accuracy is ${regression}`)
  })

  await t.test("a program's job survives the sudden loss of its only executor", { timeout }, async t => {
    copyFileSync(join(import.meta.dirname, 'program.py'), join(yarn.home, 'program.py'))
    yarn.setBatchTime(SLOW_BATCH_MS)
    const submission = yarn.submit(guideCommand('program.py'), { withPackages: true })
    const before = await training(submission, 1)
    // The node gets no time to hand over its vote, so the driver's node is left without a majority.
    const [victim] = yarn.executorNodes()
    process.kill(-victim.pid, 'SIGKILL')
    yarn.killContainer(victim)
    await training(submission, 1, { ...before, step: 0 })
    yarn.setBatchTime(0)
    const [, step, accuracy, nodes, file] = /^result (.*) (.*) (.*) (.*)/m.exec(await yarn.run(t, submission)) ?? []
    t.same([step, nodes], ['1000', '1'])
    t.ok(Number(accuracy) > 0.9, `the accuracy is ${accuracy}`)
    t.match(file, /gradmesh-pack-/, 'the Python package comes from the archive')
  })

  await t.test("a node runs where its label says, on exactly its executor's GPUs", { timeout, skip: withoutGpus }, async t => {
    const gpus = new StandInGpus(yarn.home, { count: 4, gib: 16 })
    write('getGpusResources.sh', `#!/bin/sh\npwd > ${yarn.home}/where\necho '{"name": "gpu", "addresses": ["3", "1", "0"]}'\n`)
    // A task's share is smaller than what the executor has asked for, and the script lists more than that.
    const defaults = { ...executorEnv(gpus.env), 'spark.task.resource.gpu.amount': '1' }
    const output = await yarn.run(t, guideCommand('nodeLabel'), 0, { defaults })
    t.match(readFileSync(join(yarn.home, 'where'), 'utf8'), '/nodemanager1/')
    t.same(new Set(gpus.counts().map(({ device }) => device)), new Set([1, 3]))
    t.match(output, '2 trainers sum their gradients through nccl')
  })

  await t.test('a PyTorch model trains with the interpreter of a second archive', { timeout, skip: torch.skip }, async t => {
    // A real environment would take gigabytes.
    mkdirSync(join(yarn.home, 'environment/bin'), { recursive: true })
    write('environment/bin/python', `#!/bin/sh\nexec ${torch.path} "$@"\n`)
    execFileSync('tar', ['-czf', 'environment.tar.gz', '-C', 'environment', 'bin'], { cwd: yarn.home })
    write('net.py', TORCH_NET)
    t.match(await yarn.run(t, guideCommand('net.py')), /^model hdfs:\/\/\/user\/ada\/torch-run\/model/m)
  })

  await t.test('nothing is left when a scheduler kills spark-submit', { timeout }, async t => {
    yarn.setBatchTime(SLOW_BATCH_MS)
    const command = "spark-submit --master 'local[1]' --archives gradmesh.tar.gz gradmesh_spark.py train --model lenet --data digits"
    const env = { NODE_OPTIONS: SLOW_DEVICE, GRADMESH_TEST_BATCH_TIME_FILE: join(yarn.home, 'batch-time') }
    const submission = yarn.submit(command, { env })
    await training(submission, 1)
    process.kill(yarn.processes().find(({ args }) => args.includes('org.apache.spark.deploy.SparkSubmit'))!.pid, 'SIGKILL')
    await until('all processes have ended', () => !yarn.processes().some(({ cwd }) => cwd === yarn.home), timeout)
    t.same(leftovers(), [])
    yarn.setBatchTime(0)
  })

  await t.test('the application exits with the status of its job', { timeout }, async t => {
    await hdfs.dfs('-put', join(yarn.home, 'gradmesh.tar.gz'), '/tmp')
    const submit = (flags: string, command: string) =>
      `spark-submit --master yarn --num-executors 1 --conf spark.executor.memoryOverhead=2g --conf spark.yarn.maxAppAttempts=1 ${flags} ` +
      `--archives hdfs:///tmp/gradmesh.tar.gz gradmesh_spark.py ${command}`
    const diverging = "train --model 'mlp?hidden=8' --data 'digits?train=200&test=20' --lr 1e30 --steps 50 --then test never-read"
    const [failed, invalid, lost] = await Promise.all([
      yarn.run(t, submit('', diverging), 1),
      yarn.run(t, submit('', 'train --model lenet --data hdfs:///user/ada/missing'), 2),
      yarn.run(t, submit('--deploy-mode cluster', 'train --model lenet --data digits'), 1)
    ])
    t.match(failed, /^error: job \S+ failed/m)
    t.notMatch(failed, /^error: .*never-read/m, 'the next command does not run')
    t.match(invalid, /^error: .*\/user\/ada\/missing/m)
    t.match(lost, 'User application exited with 2')
    t.match(lost, /^error: in cluster mode .* needs --out/m)
  })
}
