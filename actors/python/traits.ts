// Turns what a decorator says about a function or a class into the traits by which nodes place it.
import { z } from 'zod'
import { InvalidParametersError } from '../../common/index.ts'
import { address } from '../address.ts'
import type { Traits } from '../sandbox/index.ts'

/** The version of the frames, requests and pickles. python/gradmesh/_remote/frames.py has the same number. */
export const PYTHON_PROTOCOL = 1
/** jobs/python publishes it for a node that installs packages. */
const REQUIREMENTS_FEATURE = 'requirements'
export const PYTHON_FEATURE_PREFIX = `python-actors:${PYTHON_PROTOCOL}:`

const definitionSchema = z.strictObject({
  name: z.string(),
  /** The minor version of the interpreter, such as 3.14. No other can run its pickled code. */
  python: z.string().regex(/^\d\.\d{1,3}$/),
  isClass: z.boolean(),
  hasState: z.boolean(),
  methods: z.array(z.string().max(128)).max(512),
  /** A hash of the methods of a class. */
  fingerprint: z.string().max(64),
  gpus: z.number().int().min(0).max(1024),
  where: z.record(z.string().max(128), z.string().max(256)),
  memory: z.number().int().positive().optional(),
  idle: z.number().positive().optional(),
  requirements: z.array(z.string().max(500)).max(200)
})
export type Definition = z.infer<typeof definitionSchema>
export type PythonTraits = Traits & { python: NonNullable<Traits['python']> }

/** @throws InvalidParametersError */
export function checkDefinition(value: unknown): Definition {
  const { data, error } = definitionSchema.safeParse(value)
  if (error === undefined) return { ...data, name: address(data.name, 'x').actor }
  const { path, message } = error.issues[0]!
  throw new InvalidParametersError(`invalid option ${path.join('.')} of ${Reflect.get(Object(value), 'name')}: ${message}`)
}

export function traitsOf(definition: Definition): PythonTraits {
  const { python: version, isClass, hasState, methods, fingerprint, gpus, where, memory, idle, requirements } = definition
  const needs = {
    ...(gpus > 0 && { devices: { kind: 'gpu' as const, count: gpus } }),
    ...(Object.keys(where).length > 0 && { labels: where })
  }
  return {
    methods,
    fenced: hasState,
    runs: false,
    hasDown: false,
    ...(hasState && { state: 1 }),
    ...(Object.keys(needs).length > 0 && { needs }),
    ...(idle !== undefined && { idle }),
    python: { version, isClass, fingerprint, requirements, ...(memory !== undefined && { memory }) }
  }
}

/** Returns the feature of a node whose interpreter has this minor version. */
export function pythonFeature(version: string): string {
  return PYTHON_FEATURE_PREFIX + version
}

/** Returns the features that a node needs to run a type. */
export function featuresFor({ python }: PythonTraits): string[] {
  return [pythonFeature(python.version), ...(python.requirements.length > 0 ? [REQUIREMENTS_FEATURE] : [])]
}
