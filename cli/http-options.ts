import { join, resolve } from 'node:path'
import type { Command, Option } from 'commander'
import { InvalidParametersError } from '../common/index.ts'
import type { HttpOptions, HttpServer, TlsOptions } from '../web/index.ts'
import type { Context } from './context.ts'
import { flag, list, text } from './options.ts'
import { nodeLogger } from './terminal/logger.ts'

export type HttpFlags = Pick<HttpOptions, 'port' | 'host'> & { allowHost?: string[]; allowOrigin?: string[] }

export interface TlsFlags {
  tls?: boolean
  tlsCert?: string
  tlsKey?: string
}

export function addTlsOptions<C extends Command>(command: C): C {
  return command
    .option('--tls', "serve HTTPS with a certificate of the node's own, which mesh login pins (docs/deploy/people.md)")
    .addOption(flag('--tls-cert <file>', 'serve HTTPS with this certificate chain in PEM format', text))
    .addOption(flag('--tls-key <file>', 'the private key of --tls-cert (default: that file)', text))
}

/** @throws InvalidParametersError */
export function checkTlsFlags({ tlsCert, tlsKey }: TlsFlags): void {
  if (tlsKey !== undefined && tlsCert === undefined) throw new InvalidParametersError('--tls-key needs the certificate in --tls-cert')
}

/** @param folder - the node's state folder, which keeps its own certificate */
export function tlsOptions({ cwd }: Context, { tls, tlsCert, tlsKey }: TlsFlags, folder: string): TlsOptions | undefined {
  if (tlsCert !== undefined) return { cert: resolve(cwd, tlsCert), key: tlsKey && resolve(cwd, tlsKey) }
  return tls ? { cert: join(folder, 'https.pem'), create: true } : undefined
}

export function allowHostOption(): Option {
  return list('--allow-host <name>', 'also accept HTTP requests for this host name, such as that of a proxy; may be repeated', text)
}

export function allowOriginOption(): Option {
  return list(
    '--allow-origin <origin>',
    'let web pages from this origin, such as https://app.example.org, call actors; may be repeated',
    text
  )
}

/** Returns the options of the HTTP server that `mesh ui` and `mesh join --http` start. */
export function httpOptions({ env, output }: Context, { port, host, allowHost, allowOrigin }: HttpFlags): HttpOptions {
  return {
    port,
    host,
    allowedHosts: allowHost,
    allowedOrigins: allowOrigin,
    token: env['GRADMESH_HTTP_TOKEN'] || undefined,
    logger: nodeLogger(output, 'warn')
  }
}

/**
 * Prints where the server listens. A token from the environment stays out of the text, which may end up in a service's log.
 *
 * @param remote - the URL of the server's node, if that is on another machine
 */
export function announceHttp({ env, output }: Context, { url, token, dashboard, fingerprint }: HttpServer, remote?: string): void {
  output.record({ type: 'http', url, token, dashboard, fingerprint, remote, takesEnvironment: true })
  if (fingerprint !== undefined) output.line(`certificate fingerprint ${fingerprint}`)
  output.line(`dashboard at ${env['GRADMESH_HTTP_TOKEN'] ? `${url}/ (sign in with the token in GRADMESH_HTTP_TOKEN)` : dashboard}`)
}
