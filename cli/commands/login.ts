import { createInterface } from 'node:readline'
import { Writable } from 'node:stream'
import type { Command } from 'commander'
import { AbortedError, InvalidParametersError, NotFoundError } from '../../common/index.ts'
import { plain } from '../../common/text/index.ts'
import { parseFingerprint, Transport } from '../../web/client/index.ts'
import type { ServerInfo } from '../../web/index.ts'
import type { Context } from '../context.ts'
import { checkedToken, readLogins, serverUrl, writeLogins } from '../control/logins.ts'
import { subcommand } from '../options.ts'

const TIMEOUT_MS = 15_000

export function loginCommand(context: Context): Command {
  return subcommand('login', 'store the address of a node and a token, so that commands use its mesh from here (docs/deploy/people.md)')
    .argument(
      '<url>',
      "the node's HTTP server, such as https://gpu1.example.org:8470; the token is read from GRADMESH_TOKEN or standard input"
    )
    .flag('--fingerprint <sha256>', 'trust only the certificate with this fingerprint, which a node with --tls prints', parseFingerprint)
    .action(async (address: string, flags: { fingerprint?: string }) => {
      const { env, output, stateBase } = context
      const url = serverUrl(address)
      const isEncrypted = url.startsWith('https:')
      if (flags.fingerprint !== undefined && !isEncrypted)
        throw new InvalidParametersError('--fingerprint needs a URL that begins with https://')
      const logins = readLogins(stateBase)
      // A new token for the same server keeps the pin.
      const { fingerprint = logins.find(login => login.url === url)?.fingerprint } = flags
      if (!isEncrypted && !/^(localhost|127\.[\d.]+|\[::1\])$/.test(new URL(url).hostname))
        output.warn(`${url} is not encrypted, so others on the network can read the token; start the node with --tls`)
      const token = checkedToken(env['GRADMESH_TOKEN'] || (await askForToken(context)))
      const server = new Transport({ url: new URL(url), token, fingerprint })
      const { user, role = 'admin' } = await server.json<ServerInfo>({ method: 'GET', path: '/server', timeout: TIMEOUT_MS })
      // A token for actors, or a server of run folders, has come this far.
      await server.json({ method: 'GET', path: '/ping', timeout: TIMEOUT_MS })
      writeLogins(stateBase, [{ url, token, fingerprint }, ...logins.filter(login => login.url !== url)])
      output.record({ type: 'login', url, user, role })
      output.line(plain(`logged in to ${url} ${user === undefined ? "with the server's own token" : `as ${user}`}, with the role ${role}`))
      output.line(`commands use it unless a node runs on this machine; --node ${url} always selects it`)
    })
}

export function logoutCommand({ output, stateBase }: Context): Command {
  return subcommand('logout', 'forget the address and the token that mesh login has stored; the token stays valid')
    .argument('[url]', "the node's address (default: that of the latest login)")
    .action((address: string | undefined) => {
      const logins = readLogins(stateBase)
      const url = address === undefined ? logins[0]?.url : serverUrl(address)
      const others = logins.filter(login => login.url !== url)
      if (others.length === logins.length) throw new NotFoundError(`there is no login${url === undefined ? '' : ` to ${url}`}`)
      writeLogins(stateBase, others)
      output.record({ type: 'logout', url })
      output.line(`logged out of ${url}`)
    })
}

/** Reads a line without showing it. A token is no flag, because other users can see the command lines of processes. */
async function askForToken({ stderr }: Context): Promise<string> {
  const terminal = process.stdin.isTTY === true
  const reader = createInterface({ input: process.stdin, output: new Writable({ write: (_, __, done) => done() }), terminal })
  if (terminal) stderr.write('token: ')
  try {
    return await new Promise((resolve, reject) => {
      reader.once('line', resolve).once('close', () => resolve(''))
      reader.once('SIGINT', () => reject(new AbortedError('the login was cancelled')))
    })
  } finally {
    reader.close()
    if (terminal) stderr.write('\n')
  }
}
