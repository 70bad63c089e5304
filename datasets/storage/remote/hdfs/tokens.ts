// Chooses the delegation token for a cluster. A server that only a job has named never gets another server's token.
import { lookup } from 'node:dns/promises'
import { readFile } from 'node:fs/promises'
import { InvalidParametersError } from '../../../../common/index.ts'
import { TransientError } from '../retry.ts'
import type { Cluster } from './cluster.ts'
import { FETCH_TOKEN, fetchToken } from './kerberos.ts'
import { parseTokenFile } from './token-file.ts'

/** The tokens from Kerberos by cluster, and the requests for them by NameNode. A NameNode stores each token, so storages share them. */
const fetched = new Map<string, string>()
const fetching = new Map<string, Promise<string>>()

export interface Token {
  urlString: string
  /** What to do if the cluster refuses it. */
  advice: string
}

export class Tokens {
  private readonly cluster: Cluster
  private readonly key: string
  private given: Promise<Token | undefined> | undefined

  constructor(cluster: Cluster) {
    this.cluster = cluster
    this.key = cluster.nameNodes.join()
  }

  /** What to do if the cluster refuses a request without a token. */
  get advice(): string {
    return this.cluster.isConfigured
      ? `run kinit on each node, or ${FETCH_TOKEN}`
      : 'for Kerberos, use hdfs:// and set HADOOP_CONF_DIR, and otherwise set HADOOP_USER_NAME, or GRADMESH_WEBHDFS_TOKEN=http://HOST:PORT=TOKEN, on each node'
  }

  /** @throws InvalidParametersError or MalformedError if a token file cannot be read */
  async current(): Promise<Token | undefined> {
    this.given ??= this.fromEnvironment().catch(error => {
      this.given = undefined
      throw error
    })
    const given = await this.given
    const urlString = fetched.get(this.key)
    return given ?? (urlString !== undefined && this.cluster.isConfigured ? { urlString, advice: this.advice } : undefined)
  }

  /**
   * Looks for another token after a NameNode has refused one, or a request without one. It reads the token files again, because a long job
   * outlives a token. If they have none for the cluster, it uses the user's Kerberos ticket.
   *
   * @param url - the file that the token is for, for messages
   */
  async replace(refused: Token | undefined, nameNode: string, url: string): Promise<void> {
    // The files have been read before, so one that is missing or damaged now is probably being replaced.
    const given = await this.fromEnvironment().catch(error => Promise.reject(new TransientError(error.message)))
    this.given = Promise.resolve(given)
    const isReplaced = fetched.has(this.key) && fetched.get(this.key) !== refused?.urlString
    if (given !== undefined || isReplaced || !this.cluster.isConfigured) return
    const request = fetching.get(nameNode) ?? fetchToken(nameNode, url).finally(() => fetching.delete(nameNode))
    fetching.set(nameNode, request)
    fetched.set(this.key, await request)
  }

  private async fromEnvironment(): Promise<Token | undefined> {
    const { GRADMESH_WEBHDFS_TOKEN: entries = '', HADOOP_TOKEN_FILE_LOCATION: files = '' } = process.env
    const urlString = this.chooseFrom(entries)
    if (urlString) return { urlString, advice: 'put a new token in GRADMESH_WEBHDFS_TOKEN on each node' }
    for (const file of files.split(/\s*,\s*/).filter(name => name !== '')) {
      const content = await readFile(file).catch(({ code }) => {
        throw new InvalidParametersError(`the token file ${file} cannot be read (${code}); correct HADOOP_TOKEN_FILE_LOCATION, or unset it`)
      })
      const tokens = parseTokenFile(content, file)
      const services = tokens.length === 0 ? [] : await this.services()
      const token = tokens.find(({ service }) => services.includes(service))
      if (token !== undefined) return { urlString: token.urlString, advice: `get a new one with hdfs fetchdt ${file}` }
    }
    return undefined
  }

  /** An entry is `ORIGIN=TOKEN` for one NameNode, or a bare token for the clusters in this node's configuration. */
  private chooseFrom(entries: string): string | undefined {
    const { nameNodes, isConfigured } = this.cluster
    const parsed = (entries.match(/\S+/g) ?? []).map(entry => {
      const [, origin, token = entry] = /^(https?:\/\/[^=/@]+)\/?=(.+)$/i.exec(entry) ?? []
      return { origin, token }
    })
    const named = parsed.find(({ origin }) => origin !== undefined && nameNodes.includes(URL.parse(origin)?.origin ?? ''))
    return (named ?? parsed.find(({ origin }) => origin === undefined && isConfigured))?.token
  }

  /** A token usually names its NameNode by IP address. Anybody can point a name at that address, so only configured names are resolved. */
  private async services(): Promise<string[]> {
    const { services, nameNodes, isConfigured } = this.cluster
    if (!isConfigured) return services
    const named = [...services, ...nameNodes.map(origin => new URL(origin).host)]
    const resolved = named.map(async service => {
      const [, host, port] = /^(?!ha-\w*hdfs:)(.+):(\d+)$/.exec(service) ?? []
      // A name that cannot be resolved is reported when it is used.
      const addresses = host === undefined ? [] : await lookup(host, { all: true }).catch(() => [])
      return addresses.map(({ address }) => `${address}:${port}`)
    })
    return [...named, ...(await Promise.all(resolved)).flat()]
  }
}
