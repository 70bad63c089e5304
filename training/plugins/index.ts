/** Bundles, loads and guards the plug-ins of a job. */

export { createFromPlugin, type OptimizerPlugin, type OptimizerSettings } from '../toolkit/optimizer-plugin.ts'
export { bundlePlugin, type PluginBundle } from './bundle.ts'
export { Guard } from './guard.ts'
export { guardedCodec, guardedOptimizer, guardedStrategy, guardOf } from './guarded.ts'
export { bundlesOf, loadBundle, loadPlugins } from './load.ts'
export { needsPytorch } from './python-rule.ts'
