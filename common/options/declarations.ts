import type { z } from 'zod'
import type { ValueType, Zod } from './values.ts'

/** The kinds of training jobs. A `module` is a Python file with a function that builds the model, and an `engine` is one that nodes load. */
export type ModelKind = 'onnx' | 'caffe' | 'module' | 'keras' | 'script' | 'engine'

/** Declares one option. Its name is its key in camel case, such as `logEvery` for `--log-every`. */
export interface Declaration<T = any> {
  type: ValueType<T>
  /** The placeholder of the flag's value, such as `<n>`. A switch has none. */
  value?: string
  help: string
  /** The value that a job gets at submission if nothing gives another. */
  default?: T
  /** Describes the default in the help, if it is not a plain value. */
  defaultHelp?: string
  /** A value that means that the option is not used, such as `false`. The specification then has no field for the option. */
  implied?: T
  /**
   * Where the value goes: to a field of the job's specification, an option of its data's URI, or a setting of its strategy, optimizer or
   * schedule. Without this, the code that submits the job reads the option itself.
   */
  to?: 'spec' | 'data' | 'strategy' | 'optimizer' | 'schedule'
  /** The name that it has there, if that is another. */
  storedAs?: string
  /** A resumed run inherits the value, and may change it unless it is `fixed`. With `reset` it does not inherit the value. */
  onResume?: 'fixed' | 'reset'
  /** The kinds of training jobs on which the option has an effect. It is refused for the others. @default all */
  appliesTo?: readonly ModelKind[]
  /** What the refusal advises the user to do instead, for some of the other kinds. */
  instead?: Partial<Record<ModelKind, string>>
  /** Whether the help lists the option first. */
  common?: true
  /** The heading under which the help lists the option. */
  group?: string
}

export type Declarations = Record<string, Declaration>

type ValueOf<D extends Declaration> = ReturnType<D['type']>

/** What a user may give for the declared options. */
export type OptionValues<D extends Declarations> = { -readonly [K in keyof D]?: ValueOf<D[K]> }

type FieldName<K, D> = D extends { to: 'spec' } ? (D extends { storedAs: infer Name extends string } ? Name : K) : never
type FieldValue<D extends Declaration> = D extends { implied: infer Implied } ? Exclude<ValueOf<D>, Implied> : ValueOf<D>

/** The fields that the declared options add to a specification. */
export type SpecFields<D extends Declarations> = { -readonly [K in keyof D as FieldName<K, D[K]>]?: FieldValue<D[K]> }

/** Those of the {@link SpecFields} that have a default. */
export type SpecDefaults<D extends Declarations> = {
  -readonly [K in keyof D as D[K] extends { default: unknown } ? FieldName<K, D[K]> : never]: FieldValue<D[K]>
}

/** The schemas of {@link SpecFields}. */
export type SpecShape<D extends Declarations> = {
  -readonly [K in keyof D as FieldName<K, D[K]>]: z.ZodOptional<z.ZodType<FieldValue<D[K]>, FieldValue<D[K]>>>
}

/** Puts options under one heading. */
export function group<const D extends Declarations>(heading: string, options: D): D {
  return Object.fromEntries(Object.entries(options).map(([name, option]) => [name, { ...option, group: heading }])) as D
}

/** Returns the declarations with these names. */
export function pick<D extends Declarations, K extends keyof D>(options: D, ...names: K[]): Pick<D, K> {
  return Object.fromEntries(names.map(name => [name, options[name]])) as Pick<D, K>
}

/** Returns `log-every` for `logEvery`. */
export function dashed(name: string): string {
  return name.replace(/[A-Z]/g, letter => `-${letter.toLowerCase()}`)
}

/** Lists the options whose values go to one place, each with the name that it has there. */
export function optionsFor(options: Declarations, to: Declaration['to']): (Declaration & { name: string; key: string })[] {
  const keyOf = (name: string): string => (to === 'data' || to === 'strategy' ? dashed(name) : name)
  return Object.entries(options).flatMap(([name, option]) =>
    option.to === to ? { ...option, name, key: option.storedAs ?? keyOf(name) } : []
  )
}

/** Returns the values that were given for one place, by the names that they have there. */
export function valuesFor(options: Declarations, to: Declaration['to'], given: object): Record<string, unknown> {
  const entries = optionsFor(options, to).map(({ name, key }) => [key, (given as Record<string, unknown>)[name]])
  return Object.fromEntries(entries.filter(([, value]) => value !== undefined))
}

export function defaultsOf<D extends Declarations>(options: D): OptionValues<D> {
  return Object.fromEntries(
    Object.entries(options).flatMap(([name, option]) => ('default' in option ? [[name, option.default]] : []))
  ) as OptionValues<D>
}

/** Returns the defaults of the fields that the options add to a specification. */
export function specDefaults<D extends Declarations>(options: D): SpecDefaults<D> {
  return valuesFor(options, 'spec', defaultsOf(options)) as SpecDefaults<D>
}

/** Returns the schemas of the fields that the options add to a specification. */
export function specShape<D extends Declarations>(z: Zod, options: D): SpecShape<D> {
  return Object.fromEntries(optionsFor(options, 'spec').map(({ key, type }) => [key, type.schema(z).optional()])) as SpecShape<D>
}

/** Returns a specification without the fields that are undefined or have their implied value. */
export function withoutImplied<Spec extends object>(options: Declarations, spec: Spec): Spec {
  const implied = new Map(optionsFor(options, 'spec').map(({ key, implied }) => [key, implied]))
  return Object.fromEntries(Object.entries(spec).filter(([key, value]) => value !== undefined && value !== implied.get(key))) as Spec
}
