import { InvalidParametersError } from '../../../common/index.ts'

/** What any validator library offers (zod, valibot, arktype …): Standard Schema, version 1. */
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

/** State that is kept, with what is needed to read what older code wrote. */
export interface VersionedState<S> {
  schema: StandardSchema<any, S>
  /** Of this shape; rises by one with each migration. @default 1 */
  version?: number
  /** State of a new actor. @default what the schema makes of `{}` */
  initial?: (key: string) => S
  /** `migrations[v]` makes version v + 1 out of version v. */
  migrations?: Record<number, (old: any) => unknown>
}

export type StateSpec<S> = StandardSchema<any, S> | VersionedState<S>

export function versioned<S>(spec: StateSpec<S>): VersionedState<S> & { version: number } {
  return '~standard' in spec ? { schema: spec, version: 1 } : { ...spec, version: spec.version ?? 1 }
}

/**
 * `value` as the schema gives it back.
 *
 * @param what - names the value in the error
 * @throws InvalidParametersError that says where it does not fit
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
