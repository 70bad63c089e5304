// Builds the libraries that ONNX Runtime's CUDA provider needs. Every function counts its calls and reports success, and those that cuda.c
// defines also do the least that the provider needs.
import { execFileSync } from 'node:child_process'
import { createHash } from 'node:crypto'
import * as fs from 'node:fs'
import { basename, dirname, join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { root } from '../../../scripts/steps.ts'

const here = dirname(fileURLToPath(import.meta.url))

/** The functions of the driver that the addon looks up at run time, besides those that cuda.c defines. */
const DRIVER_FUNCTIONS = ['cuDevicePrimaryCtxRetain', 'cuCtxSetCurrent', 'cuStreamDestroy_v2']

/** A library's functions, and the version that the provider expects of their symbols. */
interface Library {
  functions: Set<string>
  version: string
}

/**
 * Builds the libraries unless they exist, and returns their folder. NCCL is in its subfolder `nccl`.
 *
 * @param prefix - the folder into which pip has installed the provider and CUDA's headers
 * @throws Error if the environment has no provider
 */
export function buildStandIn(prefix: string): string {
  const [provider] = fs.globSync(join(prefix, 'onnxruntime/capi/libonnxruntime_providers_cuda.so'))
  if (provider === undefined) throw new Error(`GRADMESH_CUDA=${prefix} has no CUDA build of onnxruntime; see CONTRIBUTING.md`)
  const hash = createHash('sha256').update(provider)
  for (const name of ['build.ts', 'cuda.c', 'nccl.c']) hash.update(fs.readFileSync(join(here, name)))
  const folder = join(root, 'build', 'cuda-stand-in', hash.digest('hex').slice(0, 16))
  if (fs.existsSync(folder)) return folder
  const scratch = `${folder}.${process.pid}`
  fs.mkdirSync(join(scratch, 'nccl'), { recursive: true })
  try {
    buildInto(scratch, prefix, provider)
    fs.renameSync(scratch, folder)
  } catch (error) {
    // Another test file may have finished the same build first.
    if (!fs.existsSync(folder)) throw error
  } finally {
    fs.rmSync(scratch, { recursive: true, force: true })
  }
  return folder
}

function buildInto(folder: string, prefix: string, provider: string): void {
  const compile = (path: string, ...args: string[]): void => {
    execFileSync('gcc', ['-shared', '-fPIC', '-pthread', ...args, `-Wl,-soname,${basename(path)}`, '-o', join(folder, path)])
  }
  const strict = ['-O2', '-Wall', '-Werror']
  const shared = [`-L${folder}`, '-lstandin']
  compile('libstandin.so', join(here, 'cuda.c'), ...strict, `-I${prefix}/nvidia/cu13/include`)
  compile('nccl/libnccl.so.2', join(here, 'nccl.c'), ...strict, ...shared)
  const defined = matches(fs.readFileSync(join(here, 'cuda.c'), 'utf8'), /\bstand_in_(_*cu\w+)\(/g)
  for (const [name, { functions, version }] of librariesOf(provider, defined)) {
    const [source, versions] = [join(folder, `${name}.c`), join(folder, `${name}.map`)]
    const wrappers = [...functions].map(name => wrapperOf(name, defined.includes(name)))
    fs.writeFileSync(source, ['#include <stdlib.h>', '_Atomic long* counter(const char*);', ...wrappers].join('\n'))
    fs.writeFileSync(versions, `${version} { global: *; };`)
    compile(name, source, `-Wl,--version-script=${versions}`, ...shared)
  }
  // These take the place of onnxruntime-node's own library, which looks for its providers next to itself.
  for (const path of fs.globSync(join(dirname(provider), 'libonnxruntime*'))) {
    fs.symlinkSync(path, join(folder, basename(path).replace(/(\.so\.1)\..*/, '$1')))
  }
}

/** Returns the C code of an exported function. No function that cuda.c defines has more than the six arguments that registers hold. */
function wrapperOf(name: string, isDefined: boolean): string {
  const parameters = 'long a, long b, long c, long d, long e, long f'
  const createsHandle = /Create(?!Generator)/.test(name) && !name.includes('Backend')
  const standard = `${createsHandle ? '*(void**)a = malloc(64); ' : ''}return 0;`
  return `long stand_in_${name}(${parameters});
long ${name}(${parameters}) {
  static _Atomic long* calls;
  if (!calls) calls = counter("${name}");
  ++*calls;
  ${isDefined ? `return stand_in_${name}(a, b, c, d, e, f);` : standard}
}`
}

/** Finds the functions that the provider and the addon use, by the file names of their libraries. */
function librariesOf(provider: string, defined: string[]): Map<string, Library> {
  const readelf = (flag: string): string => execFileSync('readelf', ['-W', flag, provider], { encoding: 'utf8', maxBuffer: 2 ** 28 })
  const names = [...matches(readelf('-d'), /NEEDED.*\[(libcu.*)\]/g), 'libcudnn.so.9']
  const libraries = new Map(names.map((name): [string, Library] => [name, { functions: new Set(), version: '' }]))
  for (const [, name, version = ''] of readelf('--dyn-syms').matchAll(/UND (_*cu[a-zA-Z]\w*)(?:@(\S+))?/g)) {
    const library = libraries.get(version || 'libcuda.so.1')!
    library.functions.add(name)
    library.version = version
  }
  for (const name of [...DRIVER_FUNCTIONS, ...defined.filter(name => /^cu[A-Z]/.test(name))])
    libraries.get('libcuda.so.1')!.functions.add(name)
  // The provider looks up cuDNN's functions at run time, so their names are among its constants.
  const [, offset, size] = /\.rodata +PROGBITS +\w+ (\w+) (\w+)/.exec(readelf('-S'))!.map(hex => Number.parseInt(hex, 16))
  const constants = Buffer.alloc(size)
  const file = fs.openSync(provider, 'r')
  fs.readSync(file, constants, 0, size, offset)
  fs.closeSync(file)
  for (const name of matches(constants.toString('latin1'), /\0(cudnn[A-Z]\w+)(?=\0)/g)) libraries.get('libcudnn.so.9')!.functions.add(name)
  return libraries
}

function matches(text: string, pattern: RegExp): string[] {
  return Array.from(text.matchAll(pattern), match => match[1])
}
