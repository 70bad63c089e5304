import { isDeepStrictEqual } from 'node:util'
import { decode, encode } from '@ipld/dag-cbor'
import type { Mesh } from '../../mesh/index.ts'
import type { CodeStore } from './code-store.ts'
import type { Delivery } from './delivery.ts'
import { mergeEnvironment, withoutSecrets } from './environment.ts'
import { checkCode, openManifest, resignManifest } from './manifest.ts'
import type { Deployment, Names } from './names.ts'
import { type Policy, policySequence, readPolicy, writePolicy } from './policy.ts'

/** One version of deployed code, with its signed manifest. */
export interface SavedBundle {
  version: string
  envelope: Uint8Array
  code: Uint8Array
}

export interface DeploymentBackupInit {
  mesh: Pick<Mesh, 'records' | 'sign' | 'alive' | 'capabilities' | 'hostName'>
  names: Names
  store: CodeStore
  delivery: Delivery
  /** Each waits until the other members have what this node has just written. */
  spreadDeployment(deployment: Deployment): Promise<unknown>
  spreadPolicy(): Promise<void>
}

/** Reads the deployments and the policy for a backup, and adds them to another mesh. */
export class DeploymentBackup {
  readonly #init: DeploymentBackupInit

  constructor(init: DeploymentBackupInit) {
    this.#init = init
  }

  /** Returns the encoded policy without the values of secrets, unless it has never been set. */
  policy(): Uint8Array | undefined {
    const { records } = this.#init.mesh
    return policySequence(records) === 0 ? undefined : encode(withoutSecrets(readPolicy(records)))
  }

  /** Returns each deployed name with its encoded record. @throws MalformedError if a newer release has written one of them */
  deployments(): { name: string; record: Uint8Array; versions: string[]; current: string | undefined }[] {
    return this.#init.names.encoded().map(([{ name, versions, current }, record]) => {
      return { name, record, versions: versions.map(({ version }) => version), current: current?.version }
    })
  }

  /** @throws NotFoundError if no live member holds the bundle */
  async bundle(version: string, signal: AbortSignal | undefined): Promise<SavedBundle> {
    const signed = await this.#init.delivery.obtain(version, { signal })
    const code = await this.#init.store.code(version)
    checkCode(signed, code)
    return { version, envelope: signed.envelope, code }
  }

  /** Returns false if the mesh has another policy, and keeps it. */
  async restorePolicy(encoded: Uint8Array, replace: boolean): Promise<boolean> {
    const own = replace ? undefined : this.policy()
    if (own !== undefined) return Buffer.compare(own, encoded) === 0
    const { records } = this.#init.mesh
    const saved = decode<Policy>(encoded)
    writePolicy(records, { jobs: [], ...saved, ...(saved.env && { env: mergeEnvironment(readPolicy(records).env, saved.env) }) })
    await this.#init.spreadPolicy()
    return true
  }

  /** Signs a bundle as a member of this mesh, and replicates it. Its version stays the same, because the signature is no part of that. */
  async restoreBundle({ version, envelope, code }: SavedBundle, signal: AbortSignal | undefined): Promise<void> {
    const { mesh, store, delivery } = this.#init
    // The old signer is no member here. The administrator who restores the bundle vouches for it, as in a deployment.
    const original = openManifest(envelope, version, () => {})
    const signed = resignManifest(original, mesh.sign)
    checkCode(signed, code)
    await store.put(signed, code)
    await delivery.spread(version, { signal })
  }

  /** Returns false if the mesh has another deployment of that name, and keeps it. */
  async restoreDeployment({ name, record }: { name: string; record: Uint8Array }, replace: boolean): Promise<boolean> {
    const { names } = this.#init
    const [own, saved] = [names.get(name), names.decode(name, record)]
    const historyOf = ({ versions, current }: Deployment) => [current?.version, ...versions.map(({ version }) => version)]
    const isSame = own !== undefined && isDeepStrictEqual(historyOf(own), historyOf(saved))
    if (own !== undefined && !isSame && !replace) return false
    await this.#init.spreadDeployment(isSame ? own : names.restore(saved))
    return true
  }
}
