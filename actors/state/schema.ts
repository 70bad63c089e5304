import { InvalidParametersError } from '../../common/index.ts'

/** Standard Schema version 1, the interface that validator libraries such as zod, valibot and arktype share. */
export interface StandardSchema<Input = unknown, Output = Input> {
  readonly '~standard': {
    readonly version: 1
    readonly vendor: string
    readonly validate: (value: unknown) => StandardResult<Output> | Promise<StandardResult<Output>>
    readonly types?: { readonly input: Input; readonly output: Output } | undefined
  }
}

export type StandardResult<Output> =
  | { readonly value: Output; readonly issues?: undefined }
  | { readonly issues: readonly { readonly message: string; readonly path?: readonly unknown[] | undefined }[] }

/**
 * The schema of a persistent state, with the migrations for state that older code wrote.
 *
 * A stored field that the schema does not know is kept. Handlers see it only if it is nested in another field, and it is then lost if a
 * handler replaces its object without copying it.
 *
 * If a default or a migration generates a value, such as a random id, even a read stores the state. The runtime detects that by loading the
 * state twice, which can miss a value that changes rarely, such as today's date. The result of `initial` is always stored.
 */
export interface VersionedState<S> {
  schema: StandardSchema<any, S>
  /** The version of this schema. Increase it by one with each migration. @default 1 */
  version?: number
  /** Returns the state of a new actor. @default the result of parsing `{}` with the schema */
  initial?: (key: string) => S
  /** `migrations[v]` converts a state from version v to version v + 1. */
  migrations?: Record<number, (old: any) => unknown>
}

export type StateSpec<S> = StandardSchema<any, S> | VersionedState<S>

export function versioned<S>(spec: StateSpec<S>): VersionedState<S> & { version: number } {
  return '~standard' in spec ? { schema: spec, version: 1 } : { ...spec, version: spec.version ?? 1 }
}

/**
 * Validates `value` and returns the schema's output.
 *
 * @param what - names the value in the error
 * @throws InvalidParametersError with the path of the first issue
 */
export async function validate<T>(schema: StandardSchema<any, T>, value: unknown, what: string): Promise<T> {
  const result = await schema['~standard'].validate(value)
  if (result.issues === undefined) return result.value
  throw new InvalidParametersError(describeIssue(what, result))
}

/** Describes the first issue of a failed validation, such as `the state of counter/a, n: expected number`. */
export function describeIssue(what: string, { issues }: StandardResult<unknown>): string {
  const issue = issues?.[0]
  const path = issue?.path?.map(part => String(typeof part === 'object' && part !== null ? (part as { key: unknown }).key : part)).join('.')
  return `${what}${path ? `, ${path}` : ''}: ${issue?.message ?? 'does not match its schema'}`
}
