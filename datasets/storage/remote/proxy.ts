// Chooses the proxy for a request from HTTPS_PROXY, HTTP_PROXY and NO_PROXY. Node.js does that only from version 22.21 on, and on request.
import type { Agent } from 'node:http'
import { BlockList, isIP } from 'node:net'
import { type ConnectionOptions, checkServerIdentity } from 'node:tls'
import { InvalidParametersError } from '../../../common/index.ts'

/** The agents by protocol and proxy. They keep connections open for later requests. */
const agents = new Map<string, Agent>()

export interface Route {
  agent: Agent
  /** Names the proxy in a message, without its password. */
  description: string
}

function variable(name: string): string {
  return (process.env[name.toLowerCase()] || process.env[name] || '').trim()
}

/**
 * Returns the way to a URL through its proxy, or undefined for a direct connection.
 *
 * @throws InvalidParametersError if the variable does not hold the URL of an HTTP proxy
 */
export async function routeTo(url: URL): Promise<Route | undefined> {
  const isSecure = url.protocol === 'https:'
  const name = isSecure ? 'HTTPS_PROXY' : 'HTTP_PROXY'
  const value = variable(name)
  if (
    value === '' ||
    variable('NO_PROXY')
      .split(/[\s,]+/)
      .some(entry => exempts(entry.toLowerCase(), url))
  )
    return undefined
  const proxy = URL.parse(value.includes('://') ? value : `http://${value}`)
  if (proxy?.protocol !== 'http:' && proxy?.protocol !== 'https:')
    throw new InvalidParametersError(`${name} does not name an HTTP proxy; set it to http://HOST:PORT, or add ${url.hostname} to NO_PROXY`)
  const key = `${name} ${proxy.href}`
  const agent = agents.get(key) ?? (await createAgent(proxy, isSecure))
  agents.set(key, agent)
  return { agent, description: `the proxy ${proxy.host} of ${name}` }
}

async function createAgent(proxy: URL, isSecure: boolean): Promise<Agent> {
  if (!isSecure) return new (await import('http-proxy-agent')).HttpProxyAgent(proxy, { keepAlive: true })
  const agent = new (await import('https-proxy-agent')).HttpsProxyAgent(proxy, { keepAlive: true })
  const connect = agent.connect.bind(agent)
  // If the server is named by an IP address, the agent would compare its certificate with the name `localhost`.
  agent.connect = (request, options) => {
    const identity: ConnectionOptions = { checkServerIdentity: (_, certificate) => checkServerIdentity(options.host ?? '', certificate) }
    return connect(request, Object.assign({}, options, identity))
  }
  return agent
}

/** An entry of NO_PROXY is `*`, a domain with its subdomains, an address or a subnet. A domain or an address may have a port. */
function exempts(entry: string, url: URL): boolean {
  if (entry === '*') return true
  const host = url.hostname.replace(/^\[|\]$|\.$/g, '')
  const [, address = '', bits] = /^(.+)\/(\d+)$/.exec(entry) ?? []
  const version = isIP(address)
  if (version !== 0) {
    if (isIP(host) !== version || Number(bits) > (version === 4 ? 32 : 128)) return false
    const [subnet, family] = [new BlockList(), version === 4 ? 'ipv4' : 'ipv6'] as const
    subnet.addSubnet(address, Number(bits), family)
    return subnet.check(host, family)
  }
  const [, name = entry, port] = isIP(entry) ? [] : (/^(.+):(\d+)$/.exec(entry) ?? [])
  if (port !== undefined && port !== (url.port || (url.protocol === 'https:' ? '443' : '80'))) return false
  const domain = name.replace(/^\*?\.|^\[|\]$|\.$/g, '')
  return host === domain || (domain !== '' && !isIP(host) && host.endsWith(`.${domain}`))
}
