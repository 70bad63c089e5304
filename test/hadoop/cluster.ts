// Starts Hadoop's real daemons on the loopback interface:
//
//   const hadoop = findHadoop()
//   t.test('a file is read', { skip: hadoop.skip }, async t => {
//     const hdfs = await startHdfs(t, { dataNodes: 2 })
//     await hdfs.dfs('-put', 'data.csv', '/user/ada')
//   })
import { execFile, spawn } from 'node:child_process'
import { createHash } from 'node:crypto'
import { once } from 'node:events'
import { createWriteStream, existsSync, globSync, mkdirSync, mkdtempSync, readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs'
import { hostname, tmpdir } from 'node:os'
import { delimiter, join } from 'node:path'
import { createInterface } from 'node:readline'
import { promisify } from 'node:util'
import type { Test } from 'tap'
import type { Program } from '../interop/support/programs.ts'

const run = promisify(execFile)
const JARS = join(process.env.GRADMESH_HADOOP ?? '', '*')
/** The daemons run briefly and mostly wait, so an optimizing compiler and a parallel garbage collector would only take CPU time. */
const JVM_FLAGS = ['-XX:TieredStopAtLevel=1', '-XX:+UseSerialGC', '-Xmx1g', '-Djava.net.preferIPv4Stack=true']
const LOGGING = `log4j.rootLogger=\${log.level},stderr
log.level=WARN
log4j.logger.org.apache.hadoop.util.NativeCodeLoader=ERROR
log4j.appender.stderr=org.apache.log4j.ConsoleAppender
log4j.appender.stderr.target=System.err
log4j.appender.stderr.layout=org.apache.log4j.PatternLayout
log4j.appender.stderr.layout.ConversionPattern=%d %p %c{1}: %m%n
`

/** Finds the folder of the jars that pom.xml lists. */
export function findHadoop(): Program {
  const path = process.env.GRADMESH_HADOOP
  if (!path) return { path: '', skip: "Hadoop's jars were not found; fetch them as test/hadoop/pom.xml says, and set GRADMESH_HADOOP" }
  if (globSync('hadoop-minicluster-*.jar', { cwd: path }).length === 0) throw new Error(`GRADMESH_HADOOP=${path} has no jars of Hadoop`)
  return { path, skip: false }
}

export interface Java {
  /** Sends a command to the class's `Commands.serve`, and returns its result. */
  command(...words: string[]): Promise<string>
}

export interface JavaOptions {
  /** The folder of the cluster. It holds the configuration in etc/hadoop, and gets the log. */
  folder: string
  env?: NodeJS.ProcessEnv
  flags?: string[]
}

/** Runs a Java class of this folder until the test ends. It returns when the class has called `Commands.serve`. */
export async function startJava(t: Test, name: string, args: string[], { folder, env, flags = [] }: JavaOptions): Promise<Java> {
  const classpath = [join(folder, 'etc/hadoop'), await compile(), JARS].join(delimiter)
  const child = spawn('java', [...jvmFlags(folder), ...flags, '-cp', classpath, name, ...args], {
    cwd: folder,
    env: { ...process.env, LC_ALL: 'C.UTF-8', ...env }
  })
  const closed = once(child, 'exit')
  t.teardown(async () => {
    child.kill('SIGKILL')
    await closed
  })
  const log = join(folder, `${name}.log`)
  child.stderr.pipe(createWriteStream(log))
  const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]()
  const reply = async (): Promise<string> => {
    for (let line = await lines.next(); !line.done; line = await lines.next()) {
      if (!line.value.startsWith('reply ')) continue
      const { result, error } = JSON.parse(line.value.slice('reply '.length))
      if (error === undefined) return result
      throw new Error(`${error}\n${readFileSync(log, 'utf8').slice(-4000)}`)
    }
    throw new Error(`${name} has ended:\n${readFileSync(log, 'utf8').slice(-4000)}`)
  }
  await reply()
  return {
    command(...words) {
      child.stdin.write(`${JSON.stringify(words)}\n`)
      return reply()
    }
  }
}

export interface HdfsOptions {
  /** The first has the clients' address, so the NameNode sends them there if it can. @default 1 */
  dataNodes?: number
  /** Starts an active and a standby NameNode, which form the name service `lab`. */
  failover?: boolean
  /** Starts a KDC too. Ada's keys are in `ada.keytab` in the cluster's folder. */
  kerberos?: boolean
  /** Serves only HTTPS, with the certificate that `env.NODE_EXTRA_CA_CERTS` names. */
  tls?: boolean
  /** Further entries of hdfs-site.xml. */
  properties?: Record<string, string | number>
}

/** HdfsCluster.java lists the commands. */
export interface Hdfs extends Java {
  /** The default file system, in which the user ada owns /user/ada. */
  url: string
  folder: string
  /** The folder of core-site.xml and hdfs-site.xml. */
  configuration: string
  /** The variables of ada's shell. Her PATH has the command `hdfs`. */
  env: Record<string, string>
  /** Returns an entry of hdfs-site.xml, such as `dfs.namenode.http-address`. */
  property(name: string): string
  /** Runs `hdfs dfs` as ada, and returns its output. */
  dfs(...args: string[]): Promise<string>
}

export async function startHdfs(t: Test, { dataNodes = 1, properties = {}, ...features }: HdfsOptions = {}): Promise<Hdfs> {
  const folder = mkdtempSync(join(tmpdir(), 'gradmesh-hadoop-'))
  // Teardown functions run in reverse order, so the daemons have ended by then.
  t.teardown(() => rmSync(folder, { recursive: true, force: true, maxRetries: 5 }))
  const configuration = join(folder, 'etc/hadoop')
  mkdirSync(configuration, { recursive: true })
  writeFileSync(join(configuration, 'log4j.properties'), LOGGING)
  writeFileSync(join(folder, 'hosts'), `127.0.0.1 localhost ${hostname()}\n`)
  const env: Record<string, string> = {
    HADOOP_CONF_DIR: configuration,
    PATH: `${writeCommand(folder)}${delimiter}${process.env.PATH}`,
    ...(features.kerberos
      ? { KRB5_CONFIG: join(folder, 'krb5.conf'), KRB5CCNAME: `FILE:${join(folder, 'tickets')}` }
      : { HADOOP_USER_NAME: 'ada' }),
    ...(features.tls && { NODE_EXTRA_CA_CERTS: await writeCertificate(folder) })
  }
  const args = [
    ...[folder, `${dataNodes}`],
    ...Object.entries(features).flatMap(([name, isOn]) => (isOn ? [name] : [])),
    ...Object.entries(properties).map(([key, value]) => `${key}=${value}`)
  ]
  const { command } = await startJava(t, 'HdfsCluster', args, { folder, env: { HADOOP_USER_NAME: features.kerberos ? undefined : 'hdfs' } })
  const [url = ''] = /hdfs:\/\/[^<]+/.exec(readFileSync(join(configuration, 'core-site.xml'), 'utf8')) ?? []
  const site = readFileSync(join(configuration, 'hdfs-site.xml'), 'utf8')
  const property = (name: string): string => site.split(`<name>${name}</name><value>`)[1].split('<')[0]
  return { url, folder, configuration, env, command, property, dfs: (...args) => command('dfs', ...args) }
}

/** With a hosts file of its own, Java asks no name server. */
function jvmFlags(folder: string): string[] {
  return [
    ...JVM_FLAGS,
    `-Djdk.net.hosts.file=${join(folder, 'hosts')}`,
    `-Djava.io.tmpdir=${folder}`,
    '--add-opens=java.base/java.lang=ALL-UNNAMED',
    '--add-opens=java.security.jgss/sun.security.krb5=ALL-UNNAMED'
  ]
}

/** Compiles the Java files of this folder unless that has been done, and returns the folder of the classes. */
async function compile(): Promise<string> {
  const sources = globSync(join(import.meta.dirname, '*.java')).sort()
  const hash = createHash('sha256').update(sources.map(source => readFileSync(source, 'utf8')).join('\0'))
  const classes = join(import.meta.dirname, '../../.tap/hadoop', hash.digest('hex').slice(0, 16))
  if (existsSync(classes)) return classes
  const partial = `${classes}.${process.pid}`
  await run('javac', [...JVM_FLAGS.map(flag => `-J${flag}`), '-proc:none', '-cp', JARS, '-d', partial, ...sources])
  if (!existsSync(classes)) renameSync(partial, classes)
  return classes
}

/** Maven has Hadoop's jars but not its shell scripts, so this writes an `hdfs` that starts the same classes. Returns its folder. */
function writeCommand(folder: string): string {
  const script = `#!/bin/sh
case $1 in
  dfs) class=org.apache.hadoop.fs.FsShell ;;
  fetchdt) class=org.apache.hadoop.hdfs.tools.DelegationTokenFetcher ;;
  *) echo "hdfs $1 is not set up for the tests" >&2; exit 1 ;;
esac
shift
exec java ${jvmFlags(folder).join(' ')} -Djava.security.krb5.conf="$KRB5_CONFIG" -cp "$HADOOP_CONF_DIR:${JARS}" $class "$@"
`
  mkdirSync(join(folder, 'bin'))
  writeFileSync(join(folder, 'bin/hdfs'), script, { mode: 0o755 })
  return join(folder, 'bin')
}

/** Gives the daemons a self-signed certificate, and returns the path of its PEM file. */
async function writeCertificate(folder: string): Promise<string> {
  const [store, password, pem] = [join(folder, 'keystore.jks'), 'password', join(folder, 'certificate.pem')]
  const keytool = (...args: string[]) =>
    run('keytool', [...JVM_FLAGS.map(flag => `-J${flag}`), ...args, '-keystore', store, '-storepass', password])
  const names = 'san=dns:localhost,ip:127.0.0.1,ip:127.0.0.2,ip:127.0.0.3'
  await keytool('-genkeypair', '-keyalg', 'EC', '-dname', 'CN=localhost', '-ext', names)
  await keytool('-exportcert', '-rfc', '-file', pem)
  for (const side of ['server', 'client']) {
    const properties = ['keystore', 'truststore']
      .flatMap(kind => [`${kind}.location</name><value>${store}`, `${kind}.password</name><value>${password}`])
      .map(property => `<property><name>ssl.${side}.${property}</value></property>`)
    writeFileSync(join(folder, `etc/hadoop/ssl-${side}.xml`), `<configuration>${properties.join('')}</configuration>`)
  }
  return pem
}
