import { isDeepStrictEqual } from 'node:util'
import type { Mesh } from '../../mesh/index.ts'
import type { CodeStore } from './code-store.ts'
import type { Delivery } from './delivery.ts'
import { withoutSecrets } from './environment.ts'
import { resignManifest } from './manifest.ts'
import type { Deployment, Names } from './names.ts'
import { adoptPolicy, type Policy, policyBefore, readPolicy, writePolicy } from './policy.ts'
import type { Deployed, RollBackOptions } from './service-types.ts'

/** A node that hangs must not delay its own revocation for longer than this. */
const FETCH_TIMEOUT_MS = 10_000

/** A name whose current version a revoked node has deployed. */
export interface LeftDeployment {
  name: string
  version: string
  /** The last version before it that a member has deployed; null if there is none. */
  previous: string | null
}

/** What a revoked node has deployed and set. */
export interface Leftovers {
  deployments: LeftDeployment[]
  /** If the node set the policy last, the settings that differ from the last policy that a member set. */
  policy: { setting: keyof Policy; value: Policy[keyof Policy]; previous: Policy[keyof Policy] }[]
  warnings: string[]
}

export interface TakeOverInit {
  mesh: Pick<Mesh, 'records' | 'sign' | 'alive'>
  names: Names
  store: CodeStore
  delivery: Delivery
  deployments: {
    rollBack(name: string, options: RollBackOptions): Promise<Deployed>
    undeploy(name: string): Promise<unknown>
    spreadPolicy(): Promise<void>
  }
}

export interface TakeOverOptions {
  /** The node that is revoked. */
  peer: string
  /** Also undo what it deployed and set. */
  rollBack: boolean
  isRevoked(peer: string): boolean
  /** Revokes `peer`, after which no node accepts a record or a bundle that it has signed. */
  revoke(): void
}

/** Revokes a node and keeps the deployments and the policy, by signing again whatever has its signature. It may be repeated. */
export async function takeOver(init: TakeOverInit, options: TakeOverOptions): Promise<Leftovers> {
  const { mesh, names, delivery } = init
  const { peer, rollBack } = options
  const warnings: string[] = []
  const versions = await resignBundles(init, options, warnings)
  // Nothing is awaited between these steps, so that no further record of the node is accepted.
  names.adopt(peer)
  adoptPolicy(mesh.records, peer)
  options.revoke()

  const members = mesh.alive().filter(member => member !== peer)
  for (const version of versions) await delivery.spread(version, { members })
  const deployments = names.list().flatMap(deployment => leftDeployment(deployment, options) ?? [])
  const policy = leftPolicy(mesh.records, peer, warnings)
  if (rollBack) warnings.push(...(await undo(init, deployments, policy)))
  return { deployments, policy: policy.map(hideSecrets), warnings }
}

function hideSecrets(change: Leftovers['policy'][number]): Leftovers['policy'][number] {
  if (change.setting !== 'env') return change
  const visible = (env: unknown) => withoutSecrets({ env: (env ?? []) as Policy['env'] }).env
  return { setting: 'env', value: visible(change.value), previous: visible(change.previous) }
}

/**
 * Signs again the node's bundles that are to stay usable, and returns their versions. This must come before the revocation, after which they
 * can no longer be verified.
 */
async function resignBundles(init: TakeOverInit, options: TakeOverOptions, warnings: string[]): Promise<string[]> {
  const { mesh, names, store, delivery } = init
  const { peer, rollBack } = options
  const signal = AbortSignal.timeout(FETCH_TIMEOUT_MS)
  const found = new Set<string>()
  const fetches = names.list().flatMap(({ name, versions, current }) =>
    versions.map(async ({ version, by }) => {
      // Any other bundle may have the node's signature too, because it has restored it from a backup, or has revoked its author.
      if (by === peer && rollBack) return
      try {
        const signed = await delivery.obtain(version, { signal })
        if (signed.signed.signer !== peer || found.has(version)) return
        found.add(version)
        await store.put(resignManifest(signed, mesh.sign), await store.code(version))
      } catch (error) {
        // An earlier version that is unavailable is reported when somebody rolls back to it.
        if (version === current?.version) warnings.push(`${name} cannot start until it is deployed again: ${(error as Error).message}`)
      }
    })
  )
  await Promise.all(fetches)
  return [...found]
}

function leftDeployment({ name, versions, current }: Deployment, { peer, isRevoked }: TakeOverOptions): LeftDeployment | undefined {
  if (current?.by !== peer) return undefined
  const previous = versions.slice(0, versions.indexOf(current)).findLast(({ by }) => !isRevoked(by))
  return { name, version: current.version, previous: previous?.version ?? null }
}

function leftPolicy(records: Mesh['records'], peer: string, warnings: string[]): Leftovers['policy'] {
  try {
    const before = policyBefore(records, peer)
    if (before === undefined) return []
    const current = readPolicy(records)
    const changed = (Object.keys({ ...current, ...before }) as (keyof Policy)[]).filter(
      key => !isDeepStrictEqual(current[key], before[key])
    )
    return changed.map(setting => ({ setting, value: current[setting], previous: before[setting] }))
  } catch (error) {
    warnings.push((error as Error).message)
    return []
  }
}

/** Returns warnings. The policy comes first, because it limits the code that is still running. */
async function undo({ mesh, deployments }: TakeOverInit, left: LeftDeployment[], policy: Leftovers['policy']): Promise<string[]> {
  if (policy.length > 0) {
    writePolicy(mesh.records, Object.fromEntries(policy.map(({ setting, previous }) => [setting, previous])))
    await deployments.spreadPolicy()
  }
  const warnings = left.map(async ({ name, previous }) => {
    if (previous !== null) return (await deployments.rollBack(name, { to: previous, now: true })).warnings
    await deployments.undeploy(name)
    return []
  })
  return (await Promise.all(warnings)).flat()
}
