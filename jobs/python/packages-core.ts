/** Compares the Python packages of two nodes, and decides which of them a node installs to match the other. */
import { satisfies as meets, valid } from '@renovatebot/pep440'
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
/** The usual names of the libraries with which a build of PyTorch drives its accelerator. Some independent packages have such names too. */
const ACCELERATOR_LIBRARY = /^(nvidia-(?!ml-py)|cuda-|rocm|(pytorch-)?triton(-|$)|intel-(cmplr|sycl|opencl|openmp|pti)|onemkl-|oneccl)/

// Names, versions and tags come from peers, and become arguments of an installer and names of files.
export const packageName = z.string().regex(/^[a-z\d][a-z\d-]{0,127}$/)
const version = z.string().regex(/^\d[\w.!+]{0,127}$/)
const word = z.string().regex(/^\w{1,64}$/)
const tag = z.string().regex(/^[\w.]{1,40}-[\w.]{1,40}-[\w.]{1,160}$/)
const relativePath = z
  .string()
  .max(4096)
  .refine(path => !/[\n\r\0]/.test(path) && path.split('/').every(part => part !== '' && part !== '..'))

const distributionSchema = z.object({
  name: packageName,
  version,
  /** A hash of its files, unless conda has installed it. */
  content: word.optional(),
  /** The tag of its wheel, such as `py3-none-any`. It is absent if no wheel can be made of it. */
  tag: tag.optional(),
  /** `public` for a published release, `index` for another release, and `direct` for a package from a file, a folder or Git. */
  origin: z.enum(['public', 'index', 'direct']).optional(),
  /** For a package from a file, a folder or Git: its `content`, or `editable`. */
  source: word.optional(),
  /** Whether it is compiled against PyTorch, so that it fits only one build of that. */
  extendsTorch: z.boolean().optional()
})

const line = z.string().regex(/^[^\n\r\0]{0,1024}$/)

/** A distribution in a manifest. */
const listedSchema = distributionSchema.extend({
  /** The top-level modules and the commands that it provides. */
  modules: z.array(line).max(MAX_PACKAGES).optional(),
  commands: z
    .array(z.string().regex(/^\w[\w.+-]{0,127}$/))
    .max(MAX_PACKAGES)
    .optional(),
  /** The text of its `entry_points.txt`. */
  entryPoints: z.string().optional(),
  /** Whether it has a .pth file, which takes effect without an import. */
  runsAtStart: z.boolean().optional(),
  /** Its `Requires-Dist` and its `Requires-Python`. */
  requires: z.array(line).max(MAX_PACKAGES).optional(),
  requiresPython: line.optional(),
  /** The sites to which its metadata links. */
  sites: z.array(line).max(MAX_PACKAGES).optional(),
  /** Its size once it is installed. */
  bytes: z.int().nonnegative().optional(),
  /** Whether it is a library for an accelerator on which that node's PyTorch depends. */
  isOfTorch: z.boolean().optional(),
  isCondaBuild: z.boolean().optional()
})

/** Says which compiled packages an interpreter can load. */
const platformSchema = z.object({
  /** Such as `cp314`. */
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
  metadata: relativePath.optional(),
  name: packageName.optional(),
  /** Whether it has compiled modules, and whether those are linked against PyTorch. */
  isCompiled: z.boolean().optional(),
  extendsTorch: z.boolean().optional(),
  /** The oldest version of glibc that can load them. */
  glibc: version.optional()
})

/** A run that was stored by a release up to 0.8.0 lists only the name, the version and the source of each package. */
function withOrigin(listed: Listed): Listed {
  if (listed.origin !== undefined) return listed
  return { ...listed, origin: listed.source === undefined ? 'index' : 'direct', isOfTorch: isOfTorchBuild(listed.name) }
}

/** The packages that each node of a job is to have. */
export const manifestSchema = z.object({
  platform: platformSchema,
  distributions: z.array(listedSchema.transform(withOrigin)).max(MAX_PACKAGES),
  sources: z.array(sourceSchema).max(MAX_PACKAGES),
  /** Hashes of the URLs of the submitting node's package indexes. */
  indexes: z.array(word).max(MAX_PACKAGES).optional(),
  /** Whether the job's requirements file leaves it to those indexes to find a package that is not public. */
  needsIndexes: z.boolean().optional(),
  /** The names of the packages that such a file needs. */
  resolved: z.array(line).max(MAX_PACKAGES).optional(),
  /** The names of the packages whose wheels are among the job's requirements. */
  enclosed: z.array(packageName).max(MAX_PACKAGES).optional()
})

export const wheelRequestSchema = z.object({
  platform: platformSchema,
  distributions: z.array(distributionSchema).max(MAX_PACKAGES),
  /** Whether a compiled package of conda will do. One from an index is better, because it was built to run anywhere. */
  takesConda: z.boolean()
})

export const wheelOfferSchema = z.array(z.object({ name: packageName, tag, cid: z.string(), bytes: z.int().positive() })).max(MAX_PACKAGES)

export type Distribution = z.infer<typeof distributionSchema>
export type Listed = z.infer<typeof listedSchema>
export type Platform = z.infer<typeof platformSchema>
export type Source = z.infer<typeof sourceSchema>
export type Manifest = z.infer<typeof manifestSchema>
export type WheelRequest = z.infer<typeof wheelRequestSchema>
export type WheelOffer = z.infer<typeof wheelOfferSchema>

/** A distribution on this node. */
export interface Installed extends Listed {
  /** The path of its `.dist-info` folder. */
  metadata: string
}

export interface Inventory {
  platform: Platform
  installed: Installed[]
}

/** Whether a package probably belongs to a node's own build of PyTorch, to judge by its name. */
function isOfTorchBuild(name: string): boolean {
  return name === 'torch' || ACCELERATOR_LIBRARY.test(name)
}

/** Whether matching would change any of the packages that were found. */
export function isMendable(wanted: Packages, found: Packages): boolean {
  const isInstalled = (name: string): boolean => !isOfTorchBuild(name) && !['python', 'gradmesh', ...INSTALLERS].includes(name)
  return Object.keys(wanted).some(name => isInstalled(name) && wanted[name] !== found[name])
}

/** Whether a package on this node is the wanted one. Builds of a release for different platforms count as the same. */
function isSame(wanted: Distribution, found: Distribution): boolean {
  if (wanted.name !== found.name || wanted.version !== found.version) return false
  if (wanted.source === found.source && wanted.source !== undefined) return true
  if (found.content !== undefined && found.content === (wanted.content ?? wanted.source)) return true
  const isOtherBuild = wanted.content !== undefined && found.content !== undefined && wanted.tag === found.tag
  return wanted.origin !== 'direct' && found.source === undefined && !isOtherBuild
}

/** An interpreter's distributions, and the files of the modules that it imports from editable packages. */
interface Described {
  installed: readonly Listed[]
  sources: readonly Pick<Source, 'modules'>[]
}

/**
 * Lists what some imports would get otherwise from the interpreter that was found than from the wanted one. PyTorch and its needs do not
 * count, because each node keeps its own.
 *
 * @param imports - top-level modules, or a command
 */
export function describeOtherImports(wanted: Described, found: Described, imports: readonly string[]): string | undefined {
  const fileOf = ({ sources }: Described, module: string) => sources.find(({ modules }) => Object.hasOwn(modules, module))?.modules[module]
  const differences = imports.flatMap(module => {
    const file = fileOf(wanted, module)
    return file === undefined || file === fileOf(found, module) ? [] : `${module} is not ${file}`
  })
  const isImported = ({ modules = [], commands = [] }: Listed) => [...modules, ...commands].some(own => imports.includes(own))
  const used = new Set(wanted.installed.filter(isImported))
  for (const theirs of used) {
    const { name, version, requires = [] } = theirs
    if (isOfTorchBuild(name) || ['gradmesh', ...INSTALLERS].includes(name)) continue
    const ours = found.installed.find(own => own.name === name)
    if (ours === undefined) differences.push(`${name} ${version} is missing`)
    else if (releaseOf(ours) !== releaseOf(theirs)) differences.push(`${name} is ${ours.version} instead of ${version}`)
    else if (theirs.source !== ours.source && !isSame(theirs, ours)) differences.push(`${name} has other code`)
    const needed = requires
      .filter(line => !/;.*\bextra\b/.test(line))
      .map(line =>
        /^[\w.-]*/
          .exec(line)![0]
          .replace(/[_.-]+/g, '-')
          .toLowerCase()
      )
    for (const other of wanted.installed) if (needed.includes(other.name)) used.add(other)
  }
  return listSome(differences)
}

export function wheelNameOf({ name, version }: Distribution, tag: string): string {
  return `${name.replaceAll('-', '_')}-${version}-${tag}.whl`
}

/** Returns the path of an enclosed wheel among a job's requirements. */
export function enclosedPathOf(distribution: Distribution): string {
  return `wheels/${wheelNameOf(distribution, distribution.tag!)}`
}

/** Returns the packages that no public index has, the smallest first, for as long as their sizes fit. */
export function chooseEnclosed(installed: readonly Installed[], maxBytes: number): Installed[] {
  const isPrivate = ({ name, origin, tag, isOfTorch }: Installed) =>
    origin !== 'public' && tag !== undefined && !isOfTorch && !['torch', 'gradmesh', ...INSTALLERS].includes(name)
  const candidates = installed.filter(isPrivate).sort((a, b) => (a.bytes ?? 0) - (b.bytes ?? 0))
  let room = maxBytes
  return candidates.filter(({ bytes = 0 }) => {
    room -= bytes
    return room >= 0
  })
}

/** A suffix such as `+cu128` names the build. */
const releaseOf = ({ version }: Distribution): string => version.split('+')[0]!

/** A node that is to match another. */
export interface Receiver extends Inventory {
  /** The versions that its PyTorch allows of each package on which it depends, such as `==1.13.1`. */
  needsOfTorch: Record<string, string>
  /** The version of its glibc, if it has that library. */
  glibc?: string | null
}

/** What an environment adds to a node's packages, each when the job first needs it. */
export interface Plan {
  /** All packages of the submitting node, because one that is the same here may depend on one that is not. */
  packages: Listed[]
  /** The names of those in which this node differs. */
  pending: string[]
  /** Those of them that the submitting node is sure to send, and those that are compiled for another build of PyTorch. */
  sendable: string[]
  forOtherTorch: string[]
  /** The paths of those among the job's requirements that work on this node, by their names. */
  enclosed?: Record<string, string>
  platform: Platform
  ownPlatform: Platform
  indexes?: string[] | undefined
  usesIndex: boolean
}

/**
 * Returns what a node installs, and clauses about the packages in which it keeps differing, by their names.
 *
 * @param options.isHeld - whether the submitting node has the packages, which a client or an earlier run may have listed
 */
export function planMatch(
  wanted: Manifest,
  { platform, installed, needsOfTorch }: Receiver,
  { isHeld = false, usesIndex = true } = {}
): { plan: Plan; kept: Map<string, string> } {
  const own = new Map(installed.map(found => [found.name, found]))
  const hasSameTorch = platform.torch === wanted.platform.torch
  const packages = wanted.distributions.toSorted((a, b) => (a.name < b.name ? -1 : 1))
  const [pending, kept] = [[] as Listed[], new Map<string, string>()]
  for (const theirs of packages) {
    const { name, version } = theirs
    const ours = own.get(name)
    if ([...INSTALLERS, 'gradmesh'].includes(name) || (ours !== undefined && isSame(theirs, ours))) continue
    const breaksTorch = name === 'torch' || (Object.hasOwn(needsOfTorch, name) && !satisfies(version, needsOfTorch[name]!))
    if (ours !== undefined && (breaksTorch || (theirs.extendsTorch && !hasSameTorch))) {
      if (releaseOf(ours) !== releaseOf(theirs)) kept.set(name, `${name} is ${ours.version} instead of ${version}`)
    } else if (name === 'torch') kept.set(name, `torch ${version} is missing`)
    else if (theirs.source !== 'editable') pending.push(theirs)
  }
  // A build of conda borrows the MKL that came with PyTorch.
  const isSendable = (theirs: Listed) => fits(theirs, wanted.platform, platform) && (hasSameTorch || !theirs.isCondaBuild)
  const enclosed = pending.filter(theirs => wanted.enclosed?.includes(theirs.name) && isSendable(theirs))
  const namesOf = (some: Listed[]) => some.map(({ name }) => name)
  const plan = {
    packages,
    pending: namesOf(pending),
    sendable: namesOf(isHeld ? pending.filter(isSendable) : enclosed),
    ...(enclosed.length > 0 && { enclosed: Object.fromEntries(enclosed.map(theirs => [theirs.name, enclosedPathOf(theirs)])) }),
    forOtherTorch: namesOf(pending.filter(({ extendsTorch }) => extendsTorch && !hasSameTorch)),
    platform: wanted.platform,
    ownPlatform: platform,
    indexes: wanted.indexes,
    usesIndex
  }
  return { plan, kept }
}

/** Returns the names of the packages that a job is known to use. One whose modules are unknown counts as used. */
export function usedPackages({ distributions, resolved = [] }: Manifest, imports: readonly string[]): string[] {
  const used = new Set(imports)
  const isUsed = ({ name, modules, commands = [], runsAtStart, isOfTorch }: Listed) =>
    resolved.includes(name) ||
    (!isOfTorch && (modules === undefined || runsAtStart || [...modules, ...commands].some(own => used.has(own))))
  return distributions.filter(isUsed).map(({ name }) => name)
}

/** Returns the editable packages that a node takes, and those that cannot work there. It keeps its own copy of one of the latter. */
export function planSources(wanted: Manifest, { platform, installed, glibc }: Receiver): { taken: Source[]; unfit: Source[] } {
  const isOther = (key: keyof Platform): boolean => platform[key] !== wanted.platform[key]
  const unfit = wanted.sources.filter(
    source =>
      (source.isCompiled && (isOther('python') || isOther('system'))) ||
      (source.extendsTorch && isOther('torch')) ||
      (source.glibc && glibc && satisfies(glibc, `<${source.glibc}`))
  )
  const hasOwn = (source: Source): boolean => installed.some(({ name }) => name === source.name)
  return { taken: wanted.sources.filter(source => !(unfit.includes(source) && hasOwn(source))), unfit }
}

/** Whether a wheel of a distribution works on another platform. The installer checks the rest, such as the version of glibc. */
function fits({ tag, extendsTorch }: Distribution, from: Platform, to: Platform): boolean {
  if (tag === undefined || (extendsTorch && from.torch !== to.torch)) return false
  const [pythons = '', abi, system] = tag.split('-')
  const minorOf = (python: string): number => Number(python.slice('cp3'.length))
  const isStable = abi === 'abi3' && pythons.split('.').some(oldest => minorOf(oldest) <= minorOf(to.python))
  return (system === 'any' || from.system === to.system) && (isStable || pythons.split('.').includes('py3') || from.python === to.python)
}

/** Returns the distributions of this node that can serve as the requested wheels. */
export function chooseWheels(request: WheelRequest, { platform, installed }: Inventory): (Installed & { tag: string })[] {
  const serves = (found: Installed): found is Installed & { tag: string } =>
    (request.takesConda || !found.isCondaBuild) && fits(found, platform, request.platform)
  const usable = installed.filter(serves)
  const wanted = request.distributions.filter(({ extendsTorch }) => !extendsTorch || platform.torch === request.platform.torch)
  return wanted.flatMap(distribution => usable.find(found => isSame(distribution, found)) ?? [])
}

/** Whether a version meets specifiers of PEP 440, such as `>=2.9,<3`. It is installed already, so it may be a pre-release. */
export function satisfies(version: string, specifiers: string): boolean {
  // The text may also have extras, parentheses and options.
  const clauses = specifiers.match(/(?<!\w)[<>=!~]=*\s*[^,\s)]+/g) ?? []
  return clauses.every(clause => valid(version) !== null && meets(version, clause, { prereleases: true }))
}
