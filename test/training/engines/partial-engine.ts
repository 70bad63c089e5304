import { type PluginEngine, withRoles } from '../../../training/engines/plugin.ts'

/** Returns an engine that has only the members that a test needs. */
export const engineWith = (members: Partial<PluginEngine> = {}) => withRoles(members as PluginEngine)
