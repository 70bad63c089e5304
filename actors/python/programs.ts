// Tells all nodes which programs are running, and which types they have defined. Each node publishes one record with those that it knows
// first-hand. A program lives as long as the record of a live member lists it, so it ends with its connection or with its node.
import { createHash } from 'node:crypto'
import { isDeepStrictEqual } from 'node:util'
import { decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { TooLargeError } from '../../common/index.ts'
import { MAX_TTL_MS, type MeshRecord } from '../../mesh/index.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import { traitsSchema } from '../sandbox/index.ts'
import type { PythonTraits } from './traits.ts'

const PROGRAMS = 'python-programs'
/** A task outlasts its program, so its type has a lasting record of its own. All tasks with the same needs share one type. */
const TASK_TYPE = 'python-task-type'
const TASK_PREFIX = 'python-task-'
const FORMAT = 1

const pythonTraits = traitsSchema.required({ python: true })
const listSchema = z.strictObject({
  format: z.literal(FORMAT),
  programs: z.array(z.string()),
  types: z.array(z.strictObject({ name: z.string(), program: z.string(), traits: pythonTraits }))
})
const taskTypeSchema = z.strictObject({ format: z.literal(FORMAT), traits: pythonTraits })
type List = z.infer<typeof listSchema>

export function shortHash(value: unknown): string {
  return createHash('sha256').update(encode(value)).digest('hex').slice(0, 12)
}

export function isTaskType(name: string): boolean {
  return name.startsWith(TASK_PREFIX)
}

export class Programs {
  readonly #mesh: RuntimeMesh
  readonly #onChange: () => void
  readonly #parsed = new WeakMap<MeshRecord, unknown>()
  readonly #offs: (() => void)[]
  #own: List = { format: FORMAT, programs: [], types: [] }
  #live = new Set<string>()
  #types = new Map<string, PythonTraits>()

  constructor(mesh: RuntimeMesh, onChange: () => void) {
    this.#mesh = mesh
    this.#onChange = onChange
    mesh.records.define(PROGRAMS, { owner: 'self', room: 2 })
    mesh.records.define(TASK_TYPE, { owner: 'any', kept: true })
    this.#offs = [mesh.records.on(PROGRAMS, () => this.#refresh()), mesh.onMembers(() => this.#refresh())]
  }

  isLive(program: string): boolean {
    return this.#live.has(program)
  }

  traitsOf(name: string): PythonTraits | undefined {
    return isTaskType(name) ? this.#read(TASK_TYPE, name, taskTypeSchema)?.traits : this.#types.get(name)
  }

  /**
   * Publishes a type until its program ends. It replaces the program's type of the same name.
   *
   * @param isOwn - whether the program is connected to this node
   * @throws TooLargeError
   */
  define(name: string, traits: PythonTraits, program: string, isOwn: boolean): void {
    const { programs, types } = this.#own
    const others = types.filter(type => this.isLive(type.program) && (type.name !== name || type.program !== program))
    const added = isOwn && !programs.includes(program) ? [program] : []
    try {
      this.#publish({ format: FORMAT, programs: [...programs, ...added], types: [...others, { name, program, traits }] })
    } catch (error) {
      if (!(error instanceof TooLargeError)) throw error
      throw new TooLargeError(`the programs of this node already use ${types.length} functions and classes; define each one only once`)
    }
  }

  /** Returns the name of the type for tasks with these traits. */
  defineTask(traits: PythonTraits): string {
    const name = TASK_PREFIX + shortHash(traits)
    if (this.traitsOf(name) === undefined)
      this.#mesh.records.put(TASK_TYPE, name, encode({ format: FORMAT, traits }), { ttl: MAX_TTL_MS, durable: true })
    return name
  }

  end(program: string): void {
    const { programs, types } = this.#own
    this.#publish({
      format: FORMAT,
      programs: programs.filter(id => id !== program),
      types: types.filter(type => type.program !== program)
    })
  }

  close(): void {
    for (const off of this.#offs) off()
  }

  #publish(list: List): void {
    const before = this.#own
    if (isDeepStrictEqual(list, before)) return
    this.#own = list
    try {
      this.#put()
    } catch (error) {
      this.#own = before
      throw error
    }
  }

  #put(): void {
    this.#mesh.records.put(PROGRAMS, this.#mesh.peer, encode(this.#own), { ttl: MAX_TTL_MS })
  }

  #refresh(): void {
    const mesh = this.#mesh
    const published = this.#read(PROGRAMS, mesh.peer, listSchema)
    // The other members still have the record from before this node's restart.
    if (published !== undefined && !isDeepStrictEqual(published.programs, this.#own.programs)) this.#put()
    const lists = mesh.alive().flatMap(peer => this.#read(PROGRAMS, peer, listSchema) ?? [])
    this.#live = new Set(lists.flatMap(list => list.programs))
    // A worker also defines the types that it uses, and its copy may be outdated. The entry of the program's own node comes last and wins.
    const entries = (isOwn: boolean) => lists.flatMap(({ programs, types }) => types.filter(t => programs.includes(t.program) === isOwn))
    const types = [...entries(false), ...entries(true)].filter(({ program }) => this.isLive(program))
    this.#types = new Map(types.map(({ name, traits }) => [name, traits]))
    this.#onChange()
  }

  /** A record of another format counts as absent, because the features of its node keep it from using this one. */
  #read<T>(kind: string, key: string, schema: z.ZodType<T>): T | undefined {
    const record = this.#mesh.records.get(kind, key)
    if (record === undefined) return undefined
    if (!this.#parsed.has(record)) this.#parsed.set(record, schema.safeParse(decode(record.payload)).data)
    return this.#parsed.get(record) as T | undefined
  }
}
