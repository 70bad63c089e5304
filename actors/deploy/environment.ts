/** The environment variables of deployed actors. They are a part of the policy. */
import { z } from 'zod'

/** An environment variable of the deployed actors of one name. */
export interface ActorVariable {
  /** The name of the actors. */
  name: string
  variable: string
  /** It is absent for a secret that is read back. In a change, null removes the variable, and an absent value keeps the current one. */
  value?: string | null
  /** Whether the value is hidden from clients, logs and backups. @default false */
  secret?: boolean
  /** It is true for a secret that has no value, because it comes from a backup. A change ignores it. */
  missing?: boolean
}

/** The sandbox sets these variables itself. */
const RESERVED = ['HOME', 'PATH', 'TMPDIR']
/** The policy is one replicated record, which may have 64 KiB. */
const MAX_TOTAL_BYTES = 32 * 1024
/** A shorter secret occurs in ordinary text, so hiding it would make the log unreadable. */
const MIN_HIDDEN_LENGTH = 4

const variableSchema = z.strictObject({
  name: z.string().regex(/^[^/\s]{1,128}$/, 'expected the name of an actor, without a key'),
  variable: z
    .string()
    .regex(/^[A-Za-z_]\w{0,127}$/, 'expected letters, digits and underscores, such as API_KEY')
    .refine(variable => !RESERVED.includes(variable), `the sandbox sets ${RESERVED.join(', ')} itself`),
  value: z
    .string()
    .refine(value => !value.includes('\0'), 'a value cannot contain a null character')
    .nullable()
    .optional(),
  secret: z.boolean().optional(),
  missing: z.boolean().optional()
})

export const environmentSchema = z
  .array(variableSchema)
  .refine(all => Buffer.byteLength(JSON.stringify(all)) <= MAX_TOTAL_BYTES, `all variables together may have ${MAX_TOTAL_BYTES} bytes`)

const isSame = (a: ActorVariable, b: ActorVariable): boolean => a.name === b.name && a.variable === b.variable

/** Applies changes to the variables. A secret stays secret until it is removed. @throws ZodError */
export function mergeEnvironment(current: ActorVariable[] = [], changes: ActorVariable[]): ActorVariable[] {
  let merged = current
  for (const change of environmentSchema.parse(changes)) {
    const old = merged.find(other => isSame(other, change))
    const { name, variable, value = old?.value } = change
    merged = merged.filter(other => other !== old)
    if (value === null) continue
    merged.push({ name, variable, ...(value !== undefined && { value }), ...((change.secret || old?.secret) && { secret: true }) })
  }
  const keyOf = ({ name, variable }: ActorVariable): string => `${name}/${variable}`
  return merged.toSorted((a, b) => (keyOf(a) < keyOf(b) ? -1 : 1))
}

/** Leaves out the values of the secrets. */
export function withoutSecrets<T extends { env?: ActorVariable[] }>(policy: T): T {
  if (policy.env === undefined) return policy
  return { ...policy, env: policy.env.map(({ value, ...rest }) => (rest.secret || value === undefined ? rest : { ...rest, value })) }
}

/** Returns the policy as clients see it: without the values of the secrets, but with a mark on those that have none. */
export function visiblePolicy<T extends { env?: ActorVariable[] }>(policy: T): T {
  const env = policy.env?.map(variable => (variable.value === undefined ? { ...variable, missing: true } : variable))
  return withoutSecrets({ ...policy, ...(env && { env }) })
}

/** Returns the variables of the process that these actors share. @param warn - called for each variable that is left out */
export function environmentOf(all: ActorVariable[], names: string[], warn: (why: string) => void): Record<string, string> {
  const own = all.filter(({ name }) => names.includes(name))
  const values: [string, string][] = []
  for (const [variable, settings] of Map.groupBy(own, ({ variable }) => variable)) {
    const [{ name, value }] = settings as [ActorVariable]
    if (settings.some(other => other.value !== value)) {
      warn(`${variable} is not set, because ${settings.map(({ name }) => name).join(' and ')} share a process and have different values`)
    } else if (typeof value === 'string') values.push([variable, value])
    else warn(`${variable} has no value, because a backup holds no secrets; run: mesh env ${name} --secret ${variable}`)
  }
  return Object.fromEntries(values)
}

/** Returns the texts that a log must not show, longest first. Output arrives in lines, so each line of a secret counts as one. */
export function secretsOf(all: ActorVariable[], names: string[]): string[] {
  const lines = all.flatMap(({ name, value, secret }) => (secret && names.includes(name) ? (value?.split(/\r?\n/) ?? []) : []))
  return lines.filter(line => line.length >= MIN_HIDDEN_LENGTH).sort((a, b) => b.length - a.length)
}
