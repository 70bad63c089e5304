/**
 * Chooses the variables of a node that a job's code gets. A secret can have any name, so a member of a mesh gives a job only what is known
 * to be none: what describes the machine, and plain settings. docs/train/environment.md has the rules for users.
 */
import { delimiter } from 'node:path'
import { secretsIn } from '../../common/index.ts'
import { describesMachine, isNamedIn, type ShellVariables } from '../../files/projects/index.ts'

/**
 * Lists the further variables that the node's owner gives to jobs. Only a node that other people can use sets it, for itself and its
 * workers. Any other process runs its own user's code, which gets that user's variables.
 */
const PASSED = 'GRADMESH_PASS_ENV'

/** Lists the variables of the node that a job must not get, because its code names them and the user's shell lacks them. */
const UNSET = 'GRADMESH_UNSET_ENV'
/** Lists the other settings that a job gets from the node. python/gradmesh_engine/files/variables.py hides them from the user's code. */
const OF_NODE = 'GRADMESH_NODE_ENV'

/** The variables with which a node admits clients and members, and reads its storage. */
const NODE_CREDENTIALS =
  /^(GRADMESH_(\w+_)?(TOKEN|CREDENTIALS|INVITE|KEY)|CREDENTIALS_DIRECTORY|AWS_(ACCESS_KEY_ID|SECRET_ACCESS_KEY|SESSION_TOKEN))$/

/** The system, Python and its installers, the devices and their libraries, and the cluster's manager. */
const MACHINE = [
  /^(\w*PATH|USER|LOGNAME|HOSTNAME|LANG|LANGUAGE|TZ|TERM|DISPLAY|CC|CXX|\w*FLAGS|\w+_ENDPOINT(_URL)?|\w+_REGION|KRB5CCNAME|\w+_proxy)$/i,
  /^(PYTHON|(LC|LD|XDG|MALLOC|GLIBC|CONDA|PIP|UV|GRADMESH|SLURM)_)/,
  /^(CUDA|CUDNN|CUBLAS|NVIDIA|NCCL|HIP|HSA|ROCM|ROCR|MIOPEN|GLOO|UCX|FI|OMP|GOMP|KMP|MKL|OPENBLAS|ONEDNN|ATEN|(PY)?TORCH\w*|TRITON)_/
]
/** A number, a word, an absolute path, or the address of a server. */
const PLAIN_VALUE = /^([-+]?[\d.,]{0,12}(e-?\d+)?|[A-Za-z_-]{1,12}\d?|(file:)?\/[^+=]*|\w+:\/\/[\w.:-]+\/?)$/
/** An installer may have to log in to the node's package index or proxy. */
const INSTALLER = /^(PIP_\w+|UV_\w+|\w+_proxy)$/i

/** Makes this process and its children keep their variables from jobs, except those with these names. */
export function withholdVariables(passed: readonly string[] = []): void {
  process.env[PASSED] = passed.join(',')
}

/** Returns the environment of a job's code: what the node gives it, and then the job's own variables. */
export function jobEnvironment(own: NodeJS.ProcessEnv = {}, node: NodeJS.ProcessEnv = process.env): NodeJS.ProcessEnv {
  const passed = node[PASSED]?.split(',')
  const unset = own[UNSET]?.split(',')
  const isGiven = ([name, value = '']: [string, string | undefined]): boolean => {
    if (passed?.includes(name)) return true
    if (name === PASSED || unset?.includes(name) || NODE_CREDENTIALS.test(name)) return false
    return passed === undefined || isHarmless(name, value)
  }
  return { ...Object.fromEntries(Object.entries(node).filter(isGiven)), ...own }
}

/** Returns the variables with which a job's code finds those of the user's shell. One that the node's owner passes has the node's value. */
export function shellEnvironment(shell: ShellVariables, node: NodeJS.ProcessEnv = process.env): Record<string, string> {
  const passed = node[PASSED]?.split(',')
  const isPassed = (name: string): boolean => passed?.includes(name) === true && node[name] !== undefined
  const own = Object.fromEntries(Object.entries(shell.values).filter(([name, value]) => value !== null && !isPassed(name)))
  const given = passed === undefined ? [] : Object.keys(jobEnvironment({}, node)).sort()
  const settings = given.filter(name => !isPassed(name) && !describesMachine(name) && !Object.hasOwn(own, name))
  const named = new Set(shell.named)
  const path = new Set([...(shell.path ?? []), ...(node['PYTHONPATH']?.split(delimiter) ?? [])])
  return {
    ...(own as Record<string, string>),
    ...(shell.path?.length && { PYTHONPATH: [...path].join(delimiter) }),
    [UNSET]: settings.filter(name => isNamedIn(named, name)).join(),
    [OF_NODE]: settings.join()
  }
}

/** Returns the environment of pip and uv. */
export function installerEnvironment(own: NodeJS.ProcessEnv = {}, node: NodeJS.ProcessEnv = process.env): NodeJS.ProcessEnv {
  return { ...Object.fromEntries(Object.entries(node).filter(([name]) => INSTALLER.test(name))), ...jobEnvironment(own, node) }
}

function isHarmless(name: string, value: string): boolean {
  return secretsIn(name, value).length === 0 && (PLAIN_VALUE.test(value) || MACHINE.some(pattern => pattern.test(name)))
}
