// Finds the web addresses of the NameNodes that a URL stands for. It reads these properties of Hadoop's configuration:
//
// - `fs.defaultFS` is the cluster of `hdfs:///`.
// - `dfs.nameservices` and `dfs.ha.namenodes.SERVICE` list the name services and their NameNodes.
// - `dfs.namenode.rpc-address` finds the NameNode of a URL or a token. One that is not listed is taken to have the default web port.
// - `dfs.namenode.http-address` and `dfs.namenode.https-address` are the web addresses.
// - `dfs.http.policy` makes `hdfs://` use TLS if it is HTTPS_ONLY, or if it is HTTP_AND_HTTPS and `hadoop.security.authentication` is
//   kerberos. Without a policy, `hadoop.ssl.enabled` decides.
// - `fs.permissions.umask-mode` limits the permissions of new files and folders.
import { InvalidParametersError } from '../../../../common/index.ts'
import { printable } from '../../../options.ts'
import { schemeOf, splitUrl } from '../../location.ts'
import { parseUrl } from '../request.ts'
import { HadoopConfiguration } from './configuration.ts'

const RPC_ADDRESS = 'dfs.namenode.rpc-address'
const DEFAULT_PORTS = { rpc: 8020, http: 9870, https: 9871 }
const SET_CONFIGURATION = 'set HADOOP_CONF_DIR on each node to the folder of core-site.xml and hdfs-site.xml'
type Protocol = 'http' | 'https'

export interface Cluster {
  /** The origins of the NameNodes' web servers. At most one of them is active. */
  nameNodes: string[]
  /** The names by which a delegation token can refer to this cluster: `ha-hdfs:SERVICE` and the like, and `HOST:PORT`. */
  services: string[]
  /** Whether the addresses come from this node's configuration, and not from a URL that anybody may have written. */
  isConfigured: boolean
  /** The permission bits that new files and folders must not have, if the configuration says so. */
  umask?: number
}

/**
 * Returns the cluster of an `hdfs://`, `webhdfs://` or `swebhdfs://` URL. It uses no network.
 *
 * @throws InvalidParametersError if the configuration does not describe the cluster, MalformedError if the configuration is damaged
 */
export function clusterOf(url: string, env: NodeJS.ProcessEnv = process.env): Cluster {
  const authority = authorityOf(url)
  if (schemeOf(url) === 'hdfs') {
    const configuration = new HadoopConfiguration(env)
    if (env.HADOOP_CONF_DIR && configuration.folder === undefined)
      throw new InvalidParametersError(`there is neither core-site.xml nor hdfs-site.xml in ${env.HADOOP_CONF_DIR}; ${SET_CONFIGURATION}`)
    return { ...hdfsCluster(authority, configuration), umask: configuration.umask() }
  }
  const protocol = schemeOf(url) === 'swebhdfs' ? 'https' : 'http'
  const { host, port } = splitAddress(authority)
  const configuration = new HadoopConfiguration(port === undefined ? env : {})
  if (isNameService(host, configuration)) return { ...nameService(host, protocol, configuration), umask: configuration.umask() }
  const address = `${host}:${port ?? DEFAULT_PORTS[protocol]}`
  return { nameNodes: [parseUrl(`${protocol}://${address}`, url).origin], services: [address], isConfigured: false }
}

function hdfsCluster(authority: string, configuration: HadoopConfiguration): Cluster {
  const { folder } = configuration
  const defaultFileSystem = configuration.get('fs.defaultFS') ?? configuration.get('fs.default.name') ?? 'file:///'
  const defaultAuthority = schemeOf(defaultFileSystem) === 'hdfs' ? authorityOf(defaultFileSystem) : ''
  if (authority === '' && defaultAuthority === '') {
    throw new InvalidParametersError(
      folder === undefined
        ? `hdfs:/// stands for Hadoop's default file system, but there is no configuration; ${SET_CONFIGURATION}`
        : `hdfs:/// stands for fs.defaultFS, which is ${printable(defaultFileSystem)} in ${folder}; name the cluster, as in hdfs://NAME/PATH`
    )
  }
  const given = authority || defaultAuthority
  const { host, port } = splitAddress(given)
  const protocol = protocolOf(configuration)
  if (isNameService(host, configuration)) return nameService(host, protocol, configuration)

  const address = rpcAddress(given)
  const isAt = (suffix: string): boolean => rpcAddress(configuration.get(RPC_ADDRESS + suffix) ?? '') === address
  const services = configuration.list('dfs.nameservices')
  const service = services.find(name => suffixesOf(name, configuration).some(isAt))
  if (service !== undefined) return nameService(service, protocol, configuration)
  if (isAt('') || rpcAddress(defaultAuthority) === address)
    return { nameNodes: [webAddress('', host, protocol, configuration)], services: [address], isConfigured: true }
  if (port !== undefined) {
    const nameNode = parseUrl(`${protocol}://${host}:${DEFAULT_PORTS[protocol]}`, `hdfs://${given}`).origin
    return { nameNodes: [nameNode], services: [address], isConfigured: false }
  }
  const known = services.length === 0 ? '' : `, which has ${printable(services.join(', '))}`
  const problem = folder === undefined ? `; ${SET_CONFIGURATION},` : ` in ${folder}${known}; correct the name,`
  throw new InvalidParametersError(
    `there is no name service '${printable(host)}'${problem} or give a NameNode with its port, as in hdfs://HOST:${DEFAULT_PORTS.rpc}/PATH`
  )
}

/** A cluster that offers both protocols is reached over TLS if the requests will carry tokens. */
function protocolOf(configuration: HadoopConfiguration): Protocol {
  const is = (name: string, value: string): boolean => configuration.get(name)?.toLowerCase() === value
  if (configuration.get('dfs.http.policy') === undefined) return is('hadoop.ssl.enabled', 'true') ? 'https' : 'http'
  const hidesTokens = is('dfs.http.policy', 'http_and_https') && is('hadoop.security.authentication', 'kerberos')
  return is('dfs.http.policy', 'https_only') || hidesTokens ? 'https' : 'http'
}

function isNameService(name: string, configuration: HadoopConfiguration): boolean {
  return configuration.list('dfs.nameservices').includes(name) || configuration.list(`dfs.ha.namenodes.${name}`).length > 0
}

/** Returns what follows the name of a property for each NameNode of a name service. */
function suffixesOf(service: string, configuration: HadoopConfiguration): string[] {
  const ids = configuration.list(`dfs.ha.namenodes.${service}`)
  return ids.length === 0 ? [`.${service}`] : ids.map(id => `.${service}.${id}`)
}

function nameService(name: string, protocol: Protocol, configuration: HadoopConfiguration): Cluster {
  const nameNodes: string[] = []
  const services = ['hdfs', 'webhdfs', 'swebhdfs'].map(scheme => `ha-${scheme}:${name}`)
  for (const suffix of suffixesOf(name, configuration)) {
    const rpc = configuration.get(RPC_ADDRESS + suffix)
    if (rpc !== undefined) services.push(rpcAddress(rpc))
    nameNodes.push(webAddress(suffix, rpc && splitAddress(rpc).host, protocol, configuration))
  }
  return { nameNodes, services, isConfigured: true }
}

/** A NameNode that listens on all interfaces is reached at the host of its RPC address. */
function webAddress(suffix: string, rpcHost: string | undefined, protocol: Protocol, configuration: HadoopConfiguration): string {
  const key = `dfs.namenode.${protocol}-address`
  const general = configuration.get(key) ?? configuration.get(`dfs.${protocol}.address`)
  const own = suffix === '' ? general : configuration.get(key + suffix)
  const { host, port = DEFAULT_PORTS[protocol] } = splitAddress(own ?? general ?? '')
  const reachable = own === undefined || ['', '0.0.0.0', '[::]'].includes(host) ? rpcHost : host
  const origin = reachable && URL.parse(`${protocol}://${reachable}:${port}`)?.origin
  if (origin) return origin
  throw new InvalidParametersError(`${printable(key + suffix)} is missing or invalid in ${configuration.folder}; set it to HOST:PORT`)
}

function authorityOf(url: string): string {
  const { origin } = splitUrl(url)
  return origin.slice(origin.indexOf('//') + 2)
}

function splitAddress(address: string): { host: string; port: string | undefined } {
  const [, host = address, port] = /^(.*):(\d+)$/.exec(address) ?? []
  return { host, port }
}

function rpcAddress(address: string): string {
  const { host, port = DEFAULT_PORTS.rpc } = splitAddress(address)
  return `${host.toLowerCase()}:${port}`
}
