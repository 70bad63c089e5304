// `node scripts/run.mjs FILE ...args` installs anything that is missing, then runs FILE with the project's own Node.js. Every npm script
// uses it, so that each works on a fresh clone and with an old Node.js.
import { delimiter, join, resolve } from 'node:path'
import { relaunch } from '../cli/relaunch.mjs'
import { root, setup } from './setup.mjs'

const [file, ...args] = process.argv.slice(2)
const node = setup()
relaunch(node, [resolve(root, file), ...args], {
  // Tests start hundreds of processes, and the compile cache saves them from compiling the same code again.
  NODE_COMPILE_CACHE: process.env.NODE_COMPILE_CACHE ?? join(root, 'node_modules', '.cache', 'compiled'),
  // If FILE runs `node`, it must get this one too. npm adds the folder to the PATH only if it existed when npm started.
  PATH: [join(root, 'node_modules', '.bin'), process.env.PATH ?? ''].join(delimiter)
})
