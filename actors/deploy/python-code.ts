import { isDeepStrictEqual } from 'node:util'
import type { Mesh } from '../../mesh/index.ts'
import { type DeployedCode, pickleIn } from '../python/index.ts'
import { environmentOf, secretsOf } from './environment.ts'
import { policySequence, readPolicy } from './policy.ts'

/** Gives the workers of a deployed Python type their code and the variables of `mesh env`. The rest of the policy is for the sandbox. */
export function deployedCode(
  records: Mesh['records'],
  { name, defined, version }: { name: string; defined: string; version: string },
  bundle: () => Promise<Uint8Array>
): DeployedCode {
  let sequence = -1
  let env: Record<string, string> = {}
  // A process keeps its variables until its next turn, so earlier secrets stay hidden.
  let secrets: string[] = []
  return {
    version,
    pickle: async () => pickleIn(await bundle(), defined),
    env() {
      if (sequence === policySequence(records)) return env
      const variables = readPolicy(records).env ?? []
      const current = environmentOf(variables, [name], () => {})
      if (!isDeepStrictEqual(current, env)) env = current
      secrets = [...new Set([...secretsOf(variables, [name]), ...secrets])]
      sequence = policySequence(records)
      return env
    },
    hide: text => secrets.reduce((shown, secret) => shown.replaceAll(secret, '(secret)'), text)
  }
}
