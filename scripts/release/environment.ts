// Installs a wheel as a user would, for the tests that run it.
import { execFileSync } from 'node:child_process'
import { mkdirSync, readdirSync, symlinkSync, writeFileSync } from 'node:fs'
import { delimiter, join } from 'node:path'

/** The programs that a user of the wheel need not have. */
const NOT_NEEDED = /^(node|nodejs|npm|npx|mesh|python.*|pip.*|make|cmake|(.*-)?(cc|c\+\+|gcc|g\+\+|clang|clang\+\+|cpp|as|ld)(-[\d.]+)?)$/

export interface Environment {
  python: string
  /** The folder of the installed packages. */
  packages: string
  /** The variables of a shell in which the environment is activated. Its nodes keep their state in the environment's folder. */
  env: NodeJS.ProcessEnv
}

/**
 * Creates a virtual environment in `folder`, and installs gradmesh there with pip. Its PATH has no Node.js, npm or compiler.
 *
 * @param source - what to give pip, such as the path of a wheel
 * @param base - an interpreter whose packages the environment also sees, so that PyTorch need not be installed again
 * @param options.withCompiler - leaves the compiler on the PATH during the installation, which a clone needs
 */
export function installInEnvironment(source: string, folder: string, base: string, { withCompiler = false } = {}): Environment {
  const venv = join(folder, 'venv')
  const python = join(venv, 'bin', 'python')
  execFileSync(base, ['-m', 'venv', venv], { stdio: 'inherit' })
  const packages = packagesOf(python)
  // The base may be a virtual environment that sees the packages of another one.
  writeFileSync(join(packages, 'base.pth'), execFileSync(base, ['-c', 'import site; print(*site.getsitepackages(), sep="\\n")']))
  const inherited = Object.entries(process.env).filter(([name]) => !/^(npm_|NODE_(?!EXTRA_CA)|GRADMESH_|PYTHON|INIT_CWD$|CXX$)/.test(name))
  const env = {
    ...Object.fromEntries(inherited),
    PATH: [join(venv, 'bin'), linkPrograms(join(folder, 'bin'), name => !NOT_NEEDED.test(name))].join(delimiter),
    VIRTUAL_ENV: venv,
    XDG_STATE_HOME: join(folder, 'state')
  }
  const building = withCompiler && {
    PATH: [env.PATH, linkPrograms(join(folder, 'compiler'), name => !/^(node|npm|npx)/.test(name))].join(delimiter),
    GRADMESH_BUILD_CACHE: process.env['GRADMESH_BUILD_CACHE']
  }
  const args = ['-m', 'pip', 'install', '--quiet', '--disable-pip-version-check', source]
  execFileSync(python, args, { env: { ...env, ...building }, stdio: 'inherit' })
  return { python, packages, env }
}

function packagesOf(python: string): string {
  return execFileSync(python, ['-c', 'import sysconfig; print(sysconfig.get_path("purelib"))'], { encoding: 'utf8' }).trim()
}

/** Fills a folder with links to some of the system's programs, and returns it. */
function linkPrograms(folder: string, isWanted: (name: string) => boolean): string {
  mkdirSync(folder, { recursive: true })
  for (const name of readdirSync('/usr/bin').filter(isWanted)) symlinkSync(join('/usr/bin', name), join(folder, name))
  return folder
}
