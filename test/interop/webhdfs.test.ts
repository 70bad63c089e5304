// No HDFS server is available to the tests, so webhdfs:// is tested against a stand-in. This test shows that Hadoop's own client, from the
// jars in pyspark, accepts the stand-in, and that both clients send it the same operations and see the same files.
import { createHash } from 'node:crypto'
import { join } from 'node:path'
import t from 'tap'
import { RemoteStorage } from '../../datasets/storage/remote/storage.ts'
import { LARGE, writeFiles } from '../datasets/storage/contract.ts'
import { serveWebHdfs } from '../datasets/storage/servers.ts'
import { findSparkPython, runPython } from './programs.ts'

const spark = findSparkPython()

/** A script for Hadoop's client. It runs through Py4J, because Java alone may be installed without a compiler. */
const SCRIPT = `
import glob, hashlib, importlib.util, json, os, sys
from py4j.java_gateway import JavaGateway
jars = os.path.join(os.path.dirname(importlib.util.find_spec('pyspark').origin), 'jars')
names = ['hadoop-client-*', 'slf4j-api-*', 'commons-logging-*', 'jcl-over-slf4j-*']
classpath = os.pathsep.join(jar for name in names for jar in glob.glob(os.path.join(jars, name)))
options = ['-XX:TieredStopAtLevel=1', '-XX:+UseSerialGC', '-DHADOOP_USER_NAME=ada']
py4j = glob.glob(os.path.join(jars, 'py4j-*'))[0]
gateway = JavaGateway.launch_gateway(jarpath=py4j, classpath=classpath, javaopts=options, die_on_exit=True)
hadoop = gateway.jvm.org.apache.hadoop
path = lambda name: hadoop.fs.Path(sys.argv[1] + name)
fs = path('/').getFileSystem(hadoop.conf.Configuration())

paged, pages = [], fs.listStatusIterator(path('/shards'))
while pages.hasNext():
    status = pages.next()
    if status.isFile(): paged.append([status.getPath().getName(), status.getLen(), status.getModificationTime()])
stream = fs.open(path('/large.bin'))
stream.seek(1000000)
part = hashlib.sha256(stream.readNBytes(5000)).hexdigest()
stream.close()
uploaded = fs.open(path('/out/ours')).readAllBytes().decode()
out = fs.create(path('/out/temporary'), True)
out.write(b'from Hadoop')
out.close()
overwrite = gateway.new_array(hadoop.fs.Options.Rename, 1)
overwrite[0] = hadoop.fs.Options.Rename.OVERWRITE
fs.rename(path('/out/temporary'), path('/out/ours'), overwrite)
print(json.dumps(dict(client=fs.getClass().getSimpleName(), paged=paged, whole=len(fs.listStatus(path('/shards'))), part=part,
    uploaded=uploaded, missing=not fs.exists(path('/missing')), deleted=fs.delete(path('/empty.txt'), False))))
gateway.shutdown()
`

t.test("Hadoop's client accepts the WebHDFS stand-in", { skip: spark.skip }, async t => {
  const folder = writeFiles(t.testdir())
  const server = await serveWebHdfs(t, folder, { user: 'ada' })
  /** Returns the operations that the stand-in has received since the last call. */
  const operations = () => [...new Set(server.requests.splice(0).map(({ method, url }) => `${method} ${/op=(\w+)/.exec(url ?? '')?.[1]}`))]
  process.env.HADOOP_USER_NAME = 'ada'
  const storage = new RemoteStorage()
  t.teardown(() => storage.close())
  await storage.upload(join(folder, 'set1.csv'), `${server.url}/out/ours`)
  const { files } = await storage.list(`${server.url}/shards/*.tar`)
  await storage.read(files[0], 0, 1)
  const ours = operations()

  const { paged, ...seen } = JSON.parse(await runPython(spark.path, SCRIPT, [server.url]))
  const part = createHash('sha256').update(LARGE.subarray(1_000_000, 1_005_000)).digest('hex')
  t.same(seen, { client: 'WebHdfsFileSystem', whole: 5, part, uploaded: 'pattern', missing: true, deleted: true })
  t.same(
    paged.filter(([name]: [string]) => !name.startsWith('.')),
    files.map(({ name, size, modified }) => [name, size, modified])
  )
  const theirs = operations()
  for (const operation of ours) t.ok(theirs.includes(operation), `Hadoop also sends ${operation}`)
  const [written] = (await storage.list(`${server.url}/out`)).files
  t.equal(Buffer.from(await storage.read(written, 0, written.size)).toString(), 'from Hadoop')
})
