import { mkdirSync } from 'node:fs'
import { join } from 'node:path'
import type { Role } from '../../node/service-types.ts'
import { type Cluster, type ClusterNode, ended, jsonLines, until } from './cluster.ts'

export const HTTPS_FLAGS = ['--http', '0', '--tls']

/** Returns the address and the certificate's fingerprint of a node that was started with {@link HTTPS_FLAGS}. */
export function serverOf(node: ClusterNode): Promise<{ url: string; fingerprint: string }> {
  return until(`the server of ${node.name}`, () => jsonLines(node.output()).find(record => record.type === 'http'))
}

/** Creates a token, and logs in with it on a machine that has no node. Its commands run in `home`. */
export async function laptopOf(cluster: Cluster, node: ClusterNode, name: string, role: Role) {
  const home = join(cluster.folder, `home-of-${name}`)
  mkdirSync(home)
  const { token } = await node.client.access.createToken({ name, role })
  const run = async (args: string[], variables: Record<string, string> = {}) => {
    const { child, output } = cluster.command([...args], { XDG_STATE_HOME: join(home, '.state'), ...variables }, ['env', '-C', home])
    await ended(child)
    return { code: child.exitCode, text: output(), last: (type: string) => jsonLines(output()).findLast(record => record.type === type) }
  }
  const { url, fingerprint } = await serverOf(node)
  const login = await run(['login', url, '--fingerprint', fingerprint], { GRADMESH_TOKEN: token })
  if (login.code !== 0) throw new Error(login.text)
  return { home, token, mesh: (...args: string[]) => run(args) }
}
