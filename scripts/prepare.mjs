// npm's `prepare` script. When another project installs this one from a git URL or a folder, this is the only script that npm runs before
// it takes the files, so dist/ is built here. npm also runs it after `npm ci` in a clone, which needs no build because it runs from the
// sources, and after `prepack`, which has already built.
import { realpathSync } from 'node:fs'
import { root } from '../native/artifact.mjs'

const project = process.env.npm_config_local_prefix
if (project === undefined || realpathSync(project) !== root) await import('./build.mjs')
