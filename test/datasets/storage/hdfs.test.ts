// What needs no server: Hadoop's configuration and token files. test/hadoop tests the rest against the real daemons.
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { clusterOf } from '../../../datasets/storage/remote/hdfs/cluster.ts'
import { HadoopConfiguration } from '../../../datasets/storage/remote/hdfs/configuration.ts'
import { parseTokenFile } from '../../../datasets/storage/remote/hdfs/token-file.ts'
import { writeFiles } from './contract.ts'
import { remote, serve, setEnv } from './servers.ts'

const properties = (values: Record<string, string>): string =>
  Object.entries(values)
    .map(([name, value]) => `<property>\n  <name>${name}</name>\n  <value>${value}</value>\n</property>`)
    .join('\n')
const site = (content: string): string =>
  `<?xml version="1.0"?>\n<?xml-stylesheet type="text/xsl" href="configuration.xsl"?>\n<configuration>\n${content}\n</configuration>\n`
const configure = (t: Test, values: Record<string, string>) => ({
  HADOOP_CONF_DIR: t.testdir({ 'hdfs-site.xml': site(properties(values)) })
})
const variable = (name: string): string => `\${${name}}`

/** Hadoop 3.4.2 wrote these files, with tokens for `ha-hdfs:lab` from a NameNode that no longer exists. */
const TOKEN_FILES = {
  writable: Buffer.from(
    'SERUUwABC2hhLWhkZnM6bGFiJgAPYWRhQEVYQU1QTEUuQ09NA2FkYQCKAaLCXplLigGi5msdSwECFC2D' +
      '4CSHfEq/AZ0OHfOzKPJWW6ZxFUhERlNfREVMRUdBVElPTl9UT0tFTgtoYS1oZGZzOmxhYgA=',
    'base64'
  ),
  protobuf: Buffer.from(
    'SERUUwFzCnEKC2hhLWhkZnM6bGFiEmIKJgAPYWRhQEVYQU1QTEUuQ09NA2FkYQCKAaLCXppzigGi5mse' +
      'cwIEEhRoGS2ayOmqioycIhR7fAOnNuACxhoVSERGU19ERUxFR0FUSU9OX1RPS0VOIgtoYS1oZGZzOmxhYg==',
    'base64'
  )
}

t.test('the configuration is read as Hadoop reads it', async t => {
  const home = writeFiles(t.testdir(), {
    'etc/hadoop/core-site.xml': `\ufeff${site(`<!-- ${properties({ commented: 'out' })} -->
      <property><name> fixed </name><value>core</value><final>true</final><description>Use <b>this</b>.</description></property>
      <property name="short" value="a &amp; b"/>
      <xi:include xmlns:xi="http://www.w3.org/2001/XInclude" href="more/hosts.xml"/>
      <xi:include href="missing.xml"><xi:fallback>${properties({ fallback: 'used' })}</xi:fallback></xi:include>
      ${properties({ replaced: 'core', list: ' a, b,\n c ', text: '<![CDATA[<x>]]>' })}`)}`,
    'etc/hadoop/more/hosts.xml': site(properties({ 'host.1': 'first', index: '1' })),
    'etc/hadoop/hdfs-site.xml': site(
      properties({
        fixed: 'hdfs',
        replaced: 'hdfs',
        nested: `${variable(`host.${variable('index')}`)}:${variable('env.PORT')}`,
        defaults: ['env.EMPTY:-a', 'env.EMPTY-b', 'env.UNSET-c', 'unknown'].map(variable).join(),
        loop: variable('loop')
      })
    )
  })
  const configuration = new HadoopConfiguration({ HADOOP_HOME: home, PORT: '80', EMPTY: '' })
  const expected = {
    ...{ commented: undefined, fixed: 'core', short: 'a & b', fallback: 'used', replaced: 'hdfs', text: '<x>' },
    ...{ nested: 'first:80', defaults: `a,,c,${variable('unknown')}` }
  }
  for (const [name, value] of Object.entries(expected)) t.equal(configuration.get(name), value, name)
  t.same(configuration.list('list'), ['a', 'b', 'c'])
  t.throws(() => configuration.get('loop'), { exitCode: 2, message: /variables of loop/ })
  t.equal(new HadoopConfiguration({ HADOOP_CONF_DIR: `${home}:${home}/etc/hadoop:` }).get('replaced'), 'hdfs', 'a list of folders')
  const umaskOf = (value: string) => new HadoopConfiguration(configure(t, { 'fs.permissions.umask-mode': value })).umask()
  t.same([configuration.umask(), ...['027', '0077', 'u=rwx,g=rx,o=', 'a=r,u+wx'].map(umaskOf)], [undefined, 0o27, 0o77, 0o27, 0o33])
  t.throws(() => umaskOf('private'), { exitCode: 2, message: /umask-mode is 'private'/ })
})

t.test('a configuration that is missing or damaged is refused', async t => {
  const folder = t.testdir()
  const refused = (message: RegExp) => t.throws(() => clusterOf('hdfs:///a', { HADOOP_CONF_DIR: folder }), { exitCode: 2, message })
  t.throws(() => clusterOf('hdfs:///a', {}), { exitCode: 2, message: /there is no configuration; set HADOOP_CONF_DIR/ })
  t.throws(() => clusterOf('hdfs://lab/a', { HADOOP_HOME: folder }), { message: /no name service 'lab'; set HADOOP_CONF_DIR/ })
  refused(/neither core-site.xml nor hdfs-site.xml/)
  t.same(clusterOf('webhdfs://host/a', { HADOOP_CONF_DIR: folder }).nameNodes, ['http://host:9870'], 'WebHDFS needs none')
  const cases: [string, RegExp][] = [
    [site(properties({ a: 'b' })).slice(0, -30), /core-site.xml is not valid XML \(.*\); correct it$/],
    [site('<xi:include href="core-site.xml"/>'), /core-site.xml includes itself/],
    [site('<xi:include href="gone.xml"/>'), /gone.xml' cannot be read \(ENOENT\)/],
    [site(properties({ 'fs.defaultFS': 'viewfs://all' })), /fs.defaultFS, which is viewfs:\/\/all in/],
    [site(properties({ 'fs.defaultFS': 'hdfs://a', 'dfs.ha.namenodes.a': 'x' })), /^dfs.namenode.http-address.a.x is missing/]
  ]
  for (const [content, message] of cases) {
    writeFiles(folder, { 'core-site.xml': content })
    refused(message)
  }
})

t.test('a URL leads to the web addresses of its NameNodes', async t => {
  const federation = {
    'fs.defaultFS': 'hdfs://lab/',
    'dfs.nameservices': 'lab, archive',
    'dfs.ha.namenodes.lab': 'a,b',
    'dfs.namenode.rpc-address.lab.a': 'first:8020',
    'dfs.namenode.rpc-address.lab.b': 'second:8020',
    'dfs.namenode.http-address.lab.a': 'web:50070',
    'dfs.namenode.http-address.lab.b': '0.0.0.0:50071',
    'dfs.namenode.https-address.lab.a': 'web:50470',
    'dfs.namenode.rpc-address.archive': 'third:9000'
  }
  const lab = ['http://web:50070', 'http://second:50071']
  const secure = ['https://web:50470', 'https://second:9871']
  const single = { 'fs.default.name': 'hdfs://master:9000', 'dfs.namenode.http-address': '0.0.0.0:50070' }
  const cases: [Record<string, string>, string, string[], isConfigured: boolean][] = [
    [federation, 'hdfs:///a', lab, true],
    [federation, 'hdfs://SECOND/a', lab, true],
    [federation, 'webhdfs://lab', lab, true],
    [federation, 'swebhdfs://lab', secure, true],
    [{ ...federation, 'dfs.http.policy': 'HTTPS_ONLY' }, 'hdfs://lab', secure, true],
    [{ ...federation, 'dfs.http.policy': 'HTTP_AND_HTTPS' }, 'hdfs://lab', lab, true],
    [{ ...federation, 'dfs.http.policy': 'HTTP_AND_HTTPS', 'hadoop.security.authentication': 'kerberos' }, 'hdfs://lab', secure, true],
    [{ ...single, 'hadoop.ssl.enabled': 'true', 'dfs.https.address': 'web:50470' }, 'hdfs:///', ['https://web:50470'], true],
    [federation, 'hdfs://archive/a', ['http://third:9870'], true],
    [single, 'hdfs:///a', ['http://master:50070'], true],
    [single, 'hdfs://master:9000/a', ['http://master:50070'], true],
    [single, 'hdfs://other:8020/a', ['http://other:9870'], false],
    [single, 'swebhdfs://other/a', ['https://other:9871'], false]
  ]
  for (const [values, url, nameNodes, isConfigured] of cases) {
    const cluster = clusterOf(url, configure(t, values))
    t.same([cluster.nameNodes, cluster.isConfigured], [nameNodes, isConfigured], url)
  }
})

t.test('token files are read in both formats, and a damaged one is refused', async t => {
  for (const content of Object.values(TOKEN_FILES)) {
    const [token, ...others] = parseTokenFile(content, 'tokens')
    t.same([token.service, others], ['ha-hdfs:lab', []])
    t.match(Buffer.from(token.urlString, 'base64url').toString('latin1'), /ada@EXAMPLE.COM.*HDFS_DELEGATION_TOKEN.ha-hdfs:lab$/s)
    const foreign = Buffer.from(content.toString('latin1').replace('HDFS_DELE', 'YARN_DELE'), 'latin1')
    t.same(parseTokenFile(foreign, 'tokens'), [], 'the tokens of other services are left out')
    for (const damaged of [content.subarray(0, 60), content.subarray(1), Buffer.alloc(0)])
      t.throws(() => parseTokenFile(damaged, 'tokens'), { exitCode: 2, message: /^tokens is not a token file/ })
  }
  for (const empty of ['HDTS\0\0\0', 'HDTS\x01\0']) t.same(parseTokenFile(Buffer.from(empty), 'tokens'), [])
})

t.test('GRADMESH_WEBHDFS_TOKEN goes only to a configured cluster, or to the server that it names', async t => {
  const received: (string | null)[] = []
  const [own, other] = await Promise.all(
    [0, 1].map(() =>
      serve(t, (_, response, { searchParams }) => {
        received.push(searchParams.get('delegation'))
        response.writeHead(404).end(JSON.stringify({ RemoteException: { exception: 'FileNotFoundException', message: 'no such file' } }))
      })
    )
  )
  const web = (server: { url: string }): string => `${server.url.replace('http', 'webhdfs')}/a`
  setEnv(t, configure(t, { 'dfs.nameservices': 'lab', 'dfs.namenode.http-address.lab': own.url.replace('http://', '') }))
  for (const [variable, url, expected] of [
    ['SECRET', 'hdfs://lab/a', 'SECRET'],
    ['SECRET', web(other), null],
    [`${own.url}=SECRET`, web(own), 'SECRET'],
    [`${own.url}=SECRET`, web(other), null],
    [`${other.url}=SECRET`, 'hdfs://lab/a', null],
    [`BARE ${own.url}=SECRET`, 'hdfs://lab/a', 'SECRET']
  ] as const) {
    await t.test(`${url} with ${variable}`, async t => {
      setEnv(t, { GRADMESH_WEBHDFS_TOKEN: variable })
      await remote(t).stat(url)
      t.same([...new Set(received.splice(0))], [expected])
    })
  }
})

t.test('a token goes only to the cluster that has issued it, and no message repeats it', async t => {
  const server = await serve(t, (_, response, { searchParams }) => {
    const message = `Cannot decode ${searchParams.get('delegation')}`
    response.writeHead(400).end(JSON.stringify({ RemoteException: { exception: 'IllegalArgumentException', message } }))
  })
  const address = server.url.replace('http://', '')
  const services = { 'dfs.nameservices': 'lab,other', 'dfs.namenode.http-address.lab': address, 'dfs.namenode.http-address.other': address }
  const env = configure(t, services)
  setEnv(t, { ...env, HADOOP_TOKEN_FILE_LOCATION: join(writeFiles(env.HADOOP_CONF_DIR, TOKEN_FILES), 'writable') })
  await t.rejects(remote(t).stat('hdfs://lab/a'), { message: /Cannot decode …\)/ })
  for (const url of ['hdfs://other/a', `webhdfs://${address}/a`]) await t.rejects(remote(t).stat(url), { message: /Cannot decode null/ })
  setEnv(t, { HADOOP_TOKEN_FILE_LOCATION: join(env.HADOOP_CONF_DIR, 'gone') })
  await t.rejects(remote(t).stat('hdfs://lab/a'), { exitCode: 2, message: /gone cannot be read \(ENOENT\)/ })
})
