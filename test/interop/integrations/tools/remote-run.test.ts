// starts processes
// Runs `mesh train` with its data, its model and its run folder on MinIO.
import { existsSync, readdirSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { RemoteStorage } from '../../../../datasets/storage/remote/storage.ts'
import { serve } from '../../../datasets/storage/servers.ts'
import { Cluster, ended, jsonLines } from '../../../processes/cluster.ts'
import { startMinio } from '../../support/minio.ts'
import { findMinio } from '../../support/programs.ts'

const program = findMinio()
const TABLE = ['a,b,target', ...Array.from({ length: 128 }, (_, i) => `${i % 7},${i % 2},${i % 2 ? 'odd' : 'even'}`)].join('\n')

t.test('a run reads from S3 and writes to it', { skip: program.skip }, async t => {
  const minio = await startMinio(program.path)
  t.teardown(() => minio.close())
  Object.assign(process.env, minio.env)
  const storage = new RemoteStorage()
  t.teardown(() => storage.close())
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const mesh = async (args: string[], env: Record<string, string> = {}) => {
    const { child, output } = cluster.command([...args, '--json'], env)
    await ended(child)
    t.notMatch(output(), minio.env.AWS_SECRET_ACCESS_KEY)
    return { code: child.exitCode, text: output(), result: jsonLines(output()).find(line => line.type === 'result') }
  }
  const names = async (url: string) => (await storage.list(url)).files.map(file => file.name)
  const transfers = join(cluster.folder, 'gradmesh', 'transfers')
  await minio.put('lab/table.csv', TABLE)
  const local = join(cluster.folder, 'net.yaml')
  t.equal((await mesh(['model', 'convert', 'mlp?hidden=4', local, '--input', '2', '--classes', '2'])).code, 0)
  await storage.upload(local, 's3://lab/net.yaml')
  const train = ['train', '--trainers', '1', '--model', 's3://lab/net.yaml', '--data', 's3://lab/table.csv?label=target', '--epochs', '1']

  const first = await mesh([...train, '--out', 's3://lab/run'])
  t.match(
    first.result,
    { state: 'done', step: 4, out: 's3://lab/run', model: 's3://lab/run/model.onnx' },
    first.code ? first.text : 'it is done'
  )
  t.match(
    (await names('s3://lab/run')).join(),
    /4\/manifest.json,.*4\/state.safetensors,config.json,metrics.jsonl,.*model.onnx,model\/.*,tensorboard\/events/
  )
  t.match(await mesh([...train, '--out', 's3://lab/run/']), { code: 2, text: /s3:\/\/lab\/run holds another run/ })

  const resumed = await mesh(['train', '--resume', 's3://lab/run', '--epochs', '2'])
  t.match(resumed.result, { state: 'done', step: 8, out: 's3://lab/run' })
  const [metrics] = (await storage.list('s3://lab/run/metrics.jsonl')).files
  const events = jsonLines(Buffer.from(await storage.read(metrics, 0, metrics.size)).toString())
  t.equal(new Set(events.map(event => event.job)).size, 2, 'the metrics of both jobs are kept')
  t.same(readdirSync(transfers), [], 'no local copy is left')

  // This server accepts the first upload, which tests the permissions, and refuses all others.
  const refusing = await serve(t, (request, response) => {
    const isFirst = refusing.requests.filter(({ method }) => method === 'PUT').length <= 1
    request.resume().on('end', () => response.writeHead(request.method !== 'PUT' ? 404 : isFirst ? 200 : 403).end())
  })
  const small = ['train', '--trainers', '1', '--model', 'mlp?hidden=4', '--data', 'digits?train=64&test=8', '--epochs', '1']
  const failed = await mesh([...small, '--out', 's3://lab/second'], { AWS_ENDPOINT_URL: refusing.url })
  const kept = /all of its files are kept in (\S+);/.exec(failed.text)?.[1] ?? ''
  t.equal(failed.code, 1)
  t.ok(existsSync(join(kept, 'model.onnx')), 'a failed upload loses nothing')
  t.match((await mesh(['train', '--resume', kept, '--out', 's3://lab/second'])).result, { state: 'done' })
  t.ok((await names('s3://lab/second')).includes('model.onnx'), 'the suggested command completes the upload')
})
