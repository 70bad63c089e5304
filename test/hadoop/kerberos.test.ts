// Uses a cluster with Kerberos, TLS and two NameNodes. Node.js reads its certificate authorities as it starts, so each case is a command.
import { spawnSync } from 'node:child_process'
import { copyFileSync, globSync, readFileSync, statSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { parseTokenFile } from '../../datasets/storage/remote/hdfs/token-file.ts'
import { writeFiles } from '../datasets/storage/contract.ts'
import { remote, setEnv } from '../datasets/storage/servers.ts'
import { findProgram } from '../interop/support/programs.ts'
import { until } from '../processes/cluster.ts'
import { findHadoop, startHdfs } from './cluster.ts'
import { guideBlock, PATIENTS, shell } from './user.ts'

const hasKinit = spawnSync('sh', ['-c', 'command -v kinit']).status === 0
const skip = findHadoop().skip || findProgram('curl').skip || (!hasKinit && 'run apt-get install krb5-user')
const timeout = 1_200_000
const TABLE = 'hdfs:///user/ada/patients.csv'

t.setTimeout(timeout)
t.test('a secured cluster with TLS and two NameNodes', { skip, timeout }, async t => {
  const hdfs = await startHdfs(t, { kerberos: true, tls: true, failover: true })
  await hdfs.dfs('-put', join(writeFiles(hdfs.folder, { 'patients.csv': PATIENTS }), 'patients.csv'), '/user/ada')
  const show = (variables?: Record<string, string>) => shell(hdfs, `mesh data show ${TABLE} --label diagnosis`, variables)
  const withoutTicket = { KRB5CCNAME: `FILE:${join(hdfs.folder, 'none')}` }

  t.match(await show(), { code: 2, text: /^.*needs Kerberos, but there is no valid ticket; run kinit.*hdfs fetchdt.*\n$/ })
  t.match(await show({ NODE_EXTRA_CA_CERTS: '' }), { code: 2, text: /^.*set NODE_EXTRA_CA_CERTS.*\n$/ })

  // From here on, the NameNode that is asked first is a standby.
  await hdfs.command('failover')
  t.match(await shell(hdfs, guideBlock('kinit')), { code: 0, text: /ill/ }, 'a ticket is enough')
  const trained = await shell(hdfs, guideBlock('fetchdt').replace('\nmesh', '\nkdestroy\nmesh'))
  t.match(trained, { code: 0, text: /"state":"done"/ }, 'a token from hdfs fetchdt is enough')
  t.match(await hdfs.dfs('-ls', '/user/ada/runs/secure'), / ada .*\/model.onnx\n/)
  const [{ urlString }] = parseTokenFile(readFileSync(join(hdfs.folder, 'ada.token')), 'ada.token')
  await hdfs.dfs('-get', '/user/ada/runs/secure', join(hdfs.folder, 'gradmesh/run'))
  const files = globSync(join(hdfs.folder, 'gradmesh/**')).filter(file => statSync(file).isFile())
  const written = [trained.text, ...files.map(file => readFileSync(file, 'latin1'))]
  t.ok(files.length > 3 && !written.some(text => text.includes(urlString)), 'the token is in no output and no file')

  const file = join(hdfs.folder, 'container_tokens')
  const token = await hdfs.command('token', file, 'protobuf')
  await hdfs.command('kill-namenode')
  t.match(await show({ ...withoutTicket, HADOOP_TOKEN_FILE_LOCATION: file }), { code: 0 }, 'a token outlives the NameNode that issued it')
  await hdfs.command('cancel-token', file)
  const refused = await show({ HADOOP_TOKEN_FILE_LOCATION: file })
  t.match(refused, { code: 2, text: /^.*the token has expired or was cancelled; get a new one with hdfs fetchdt .*container_tokens.*\n$/ })
  t.notMatch(refused.text, token)
})

t.test('a secured cluster with one NameNode, whose tokens soon expire', { skip, timeout }, async t => {
  const hdfs = await startHdfs(t, { kerberos: true, properties: { 'dfs.namenode.delegation.token.renew-interval': 15_000 } })
  setEnv(t, hdfs.env)
  const table = join(writeFiles(hdfs.folder, { 'patients.csv': PATIENTS }), 'patients.csv')
  const [file, spare] = [join(hdfs.folder, 'token'), join(hdfs.folder, 'spare')]
  const web = `webhdfs://${hdfs.property('dfs.namenode.http-address')}/user/ada/patients.csv`
  const contentOf = async (storage: ReturnType<typeof remote>, url = TABLE) => {
    const [entry] = (await storage.list(url)).files
    return Buffer.from(await storage.read(entry, 0, entry.size)).toString()
  }

  await t.test('without curl, the message names the command that works', async t => {
    setEnv(t, { PATH: hdfs.folder })
    await t.rejects(remote(t).list(TABLE), { exitCode: 2, message: /curl is not installed.*hdfs fetchdt FILE/ })
  })
  t.match(await shell(hdfs, 'kinit -kt ada.keytab ada'), { code: 0 })
  const withTicket = remote(t)
  await withTicket.upload(table, TABLE)
  await t.rejects(
    remote(t).list(web),
    { exitCode: 2, message: /use hdfs:\/\/ and set HADOOP_CONF_DIR/ },
    'an unknown server gets no ticket'
  )

  for (const format of ['writable', 'protobuf']) {
    await t.test(`a token in a ${format} file is encoded as Hadoop encodes it`, async t => {
      const token = await hdfs.command('token', file, format)
      t.equal(parseTokenFile(readFileSync(file), file)[0].urlString, token)
      setEnv(t, { GRADMESH_WEBHDFS_TOKEN: `http://${hdfs.property('dfs.namenode.http-address')}=${token}` })
      t.equal(await contentOf(remote(t), web), PATIENTS)
    })
  }

  await t.test('an expired token is refused until its file is replaced', async t => {
    await hdfs.command('token', file, 'writable')
    setEnv(t, { HADOOP_TOKEN_FILE_LOCATION: file })
    const storage = remote(t)
    t.equal(await contentOf(storage), PATIENTS)
    const refusal = await until('the token to expire', () =>
      storage.stat(TABLE).then(
        () => undefined,
        (error: Error) => error
      )
    )
    t.match(refusal, { exitCode: 2, message: /the token has expired or was cancelled; get a new one/ })
    await hdfs.command('token', spare, 'writable')
    copyFileSync(spare, file)
    t.equal((await storage.stat(TABLE))?.size, PATIENTS.length)
  })
  t.equal(await contentOf(withTicket), PATIENTS, 'a ticket replaces its own token, which has expired earlier')
})
