/** Compares the Python packages of two nodes, and decides which of them a node installs to match the other. */
import { z } from 'zod'

/** The versions of an interpreter's packages by their normalized names. The interpreter's own version is that of `python`. */
export type Packages = Record<string, string>

/** These install other packages, and have no effect on a job. */
const INSTALLERS = ['pip', 'setuptools', 'wheel', 'uv']
const MAX_NAMED_PACKAGES = 8

/** Lists how the packages that were found differ from the wanted ones, the most important first. It returns undefined if they do not. */
export function describeDifferences(wanted: Packages, found: Packages): string | undefined {
  const [expected, actual] = [new Map(Object.entries(wanted)), new Map(Object.entries(found))]
  const names = [...new Set(['torch', 'python', ...[...expected.keys(), ...actual.keys()].sort()])]
  const [changed, missing, added]: [string[], string[], string[]] = [[], [], []]
  for (const name of names) {
    const [theirs, ours] = [expected.get(name), actual.get(name)]
    if (theirs === ours || INSTALLERS.includes(name)) continue
    if (ours === undefined) missing.push(`${name} ${theirs} is missing`)
    else if (theirs === undefined) added.push(`${name} ${ours} is extra`)
    else changed.push(`${name} is ${ours} instead of ${theirs}`)
  }
  return listSome([...changed, ...missing, ...added])
}

export function listSome(all: readonly string[]): string | undefined {
  if (all.length === 0) return undefined
  const rest = all.length > MAX_NAMED_PACKAGES ? `, and ${all.length - MAX_NAMED_PACKAGES} more` : ''
  return all.slice(0, MAX_NAMED_PACKAGES).join(', ') + rest
}

const MAX_PACKAGES = 4096
/** The libraries with which a build of PyTorch drives its accelerator. */
const ACCELERATOR_LIBRARY = /^(nvidia-(?!ml-py)|cuda-|rocm|(pytorch-)?triton(-|$)|intel-(cmplr|sycl|opencl|openmp|pti)|onemkl-|oneccl)/

// Names, versions and tags come from peers, and become arguments of an installer and names of files.
const name = z.string().regex(/^[a-z\d][a-z\d-]{0,127}$/)
const version = z.string().regex(/^\d[\w.!+]{0,127}$/)
const word = z.string().regex(/^\w{1,64}$/)
const tag = z.string().regex(/^[\w.]{1,40}-[\w.]{1,40}-[\w.]{1,160}$/)
const relativePath = z
  .string()
  .max(4096)
  .refine(path => !/[\n\r\0]/.test(path) && path.split('/').every(part => part !== '' && part !== '..'))

const distributionSchema = z.object({
  name,
  version,
  /** A hash of its files, unless conda has installed it. */
  content: word.optional(),
  /** The tag of its wheel, such as `py3-none-any`. It is absent if no wheel can be made of it. */
  tag: tag.optional(),
  /**
   * `public` for a published release, `index` for another release, and `direct` for a package from a file, a folder or Git. Releases up
   * to 0.8.0 do not say.
   */
  origin: z.enum(['public', 'index', 'direct']).optional(),
  /**
   * For a package from a file, a folder or Git: its `content`, or `editable`. In a manifest, any package that is not public has one,
   * because nodes of releases up to 0.8.0 ask their index for all others.
   */
  source: word.optional(),
  /** Whether it is compiled against PyTorch, so that it fits only one build of that. */
  extendsTorch: z.boolean().optional()
})

/** Says which compiled packages an interpreter can load. */
const platformSchema = z.object({
  /** Such as `cp312`. */
  python: word,
  /** Such as `linux_x86_64`. */
  system: word,
  /** Identifies the build of PyTorch. */
  torch: word
})

/** An editable package, or another folder on Python's path. Its paths count from the folder of the job's requirements. */
const sourceSchema = z.object({
  /** The folders that are added to the path. */
  roots: z.array(relativePath),
  /** The file of each top-level module. */
  modules: z.record(z.string(), relativePath),
  /** Its `.dist-info` folder. */
  metadata: relativePath.optional()
})

/** The packages that each node of a job is to have. */
export const manifestSchema = z.object({
  platform: platformSchema,
  distributions: z.array(distributionSchema).max(MAX_PACKAGES),
  sources: z.array(sourceSchema).max(MAX_PACKAGES),
  /** Hashes of the URLs of the submitting node's package indexes. */
  indexes: z.array(word).max(MAX_PACKAGES).optional(),
  /** Whether the job's requirements file leaves it to those indexes to find a package that is not public. */
  needsIndexes: z.boolean().optional()
})

export const wheelRequestSchema = z.object({
  platform: platformSchema,
  distributions: manifestSchema.shape.distributions,
  /** Whether a compiled package of conda will do. One from an index is better, because it was built to run anywhere. */
  takesConda: z.boolean()
})

export const wheelOfferSchema = z.array(z.object({ name, tag, cid: z.string(), bytes: z.int().positive() })).max(MAX_PACKAGES)

export type Distribution = z.infer<typeof distributionSchema>
export type Platform = z.infer<typeof platformSchema>
export type Source = z.infer<typeof sourceSchema>
export type Manifest = z.infer<typeof manifestSchema>
export type WheelRequest = z.infer<typeof wheelRequestSchema>
export type WheelOffer = z.infer<typeof wheelOfferSchema>

/** A distribution on this node. */
export interface Installed extends Distribution {
  /** The path of its `.dist-info` folder. */
  metadata: string
  isCondaBuild?: boolean
}

export interface Inventory {
  platform: Platform
  installed: Installed[]
}

/** Whether a package belongs to a node's own build of PyTorch. */
export function isOfTorchBuild(name: string): boolean {
  return name === 'torch' || ACCELERATOR_LIBRARY.test(name)
}

/** Whether matching would change any of the packages that were found. */
export function isMendable(wanted: Packages, found: Packages): boolean {
  const isInstalled = (name: string): boolean => !isOfTorchBuild(name) && !['python', 'gradmesh', ...INSTALLERS].includes(name)
  return Object.keys(wanted).some(name => isInstalled(name) && wanted[name] !== found[name])
}

/** The `source` of a release that is not public, if its files have no hash. */
const NO_CONTENT = 'unknown'

/** Whether a package on this node is the wanted one. Builds of a release for different platforms count as the same. */
function isSame(wanted: Distribution, found: Distribution): boolean {
  if (wanted.name !== found.name || wanted.version !== found.version) return false
  if (wanted.source === found.source && wanted.source !== undefined) return true
  if (found.content !== undefined && found.content === (wanted.content ?? wanted.source)) return true
  const isDirect = wanted.origin === undefined ? (wanted.source ?? NO_CONTENT) !== NO_CONTENT : wanted.origin === 'direct'
  const isOtherBuild = wanted.content !== undefined && found.content !== undefined && wanted.tag === found.tag
  return !isDirect && found.source === undefined && !isOtherBuild
}

/** Returns a distribution of this node as a manifest lists it. */
export function listed({ metadata: _, isCondaBuild: __, ...distribution }: Installed): Distribution {
  const { origin, source, content = NO_CONTENT } = distribution
  return { ...distribution, source: origin === 'index' ? content : source }
}

/** A suffix such as `+cu128` names the build. */
const releaseOf = ({ version }: Distribution): string => version.split('+')[0]!

/** Returns the packages that a node installs, and clauses about those in which it keeps differing. */
export function planMatch(wanted: Manifest, { platform, installed }: Inventory): { install: Distribution[]; kept: string[] } {
  const own = new Map(installed.map(found => [found.name, found]))
  const hasSameTorch = platform.torch === wanted.platform.torch
  const [install, kept]: [Distribution[], string[]] = [[], []]
  for (const theirs of wanted.distributions.toSorted((a, b) => Number(b.name === 'torch') - Number(a.name === 'torch'))) {
    const { name } = theirs
    const ours = own.get(name)
    if ([...INSTALLERS, 'gradmesh'].includes(name) || (ours !== undefined && isSame(theirs, ours))) continue
    const isKept = isOfTorchBuild(name) ? name === 'torch' || ours !== undefined || !hasSameTorch : theirs.extendsTorch && !hasSameTorch
    if (!isKept) {
      if (theirs.source !== 'editable') install.push(theirs)
    } else if (ours === undefined) {
      // Another kind of accelerator has other libraries.
      if (!ACCELERATOR_LIBRARY.test(name)) kept.push(`${name} ${theirs.version} is missing`)
    } else if (releaseOf(ours) !== releaseOf(theirs)) kept.push(`${name} is ${ours.version} instead of ${theirs.version}`)
  }
  return { install: install.sort((a, b) => (a.name < b.name ? -1 : 1)), kept }
}

/** Returns the distributions of this node that can serve as the requested wheels. */
export function chooseWheels(request: WheelRequest, { platform, installed }: Inventory): (Installed & { tag: string })[] {
  const serves = (found: Installed): found is Installed & { tag: string } => {
    if (found.tag === undefined || (found.isCondaBuild && !request.takesConda)) return false
    if (found.extendsTorch && platform.torch !== request.platform.torch) return false
    const [pythons = '', abi, system] = found.tag.split('-')
    const isForAnyPython = abi === 'abi3' || pythons.split('.').includes('py3')
    // The installer checks the rest, such as the version of glibc.
    return (
      (system === 'any' || platform.system === request.platform.system) && (isForAnyPython || platform.python === request.platform.python)
    )
  }
  const usable = installed.filter(serves)
  return request.distributions.flatMap(wanted => usable.find(found => isSame(wanted, found)) ?? [])
}

/** Whether a version meets specifiers such as `>=2.9,<3`. Only the numbers of a release count. */
export function satisfies(version: string, specifiers: string): boolean {
  const numbersOf = (text: string): number[] => (/^[\d.]*\d/.exec(text)?.[0] ?? '').split('.').map(Number)
  const own = numbersOf(version)
  return [...specifiers.matchAll(/([<>=!~]=*)\s*([^,\s)]+)/g)].every(([, operator = '', text = '']) => {
    const bound = numbersOf(text)
    const compare = (length: number): number =>
      Array.from({ length }, (_, i) => (own[i] ?? 0) - (bound[i] ?? 0)).find(difference => difference !== 0) ?? 0
    const order = compare(text.endsWith('*') ? bound.length : Math.max(own.length, bound.length))
    if (operator === '~=') return order >= 0 && compare(bound.length - 1) === 0
    return order === 0 ? operator.endsWith('=') && operator !== '!=' : operator === '!=' || operator.startsWith(order < 0 ? '<' : '>')
  })
}
