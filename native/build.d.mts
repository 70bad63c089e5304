/** The parts of the addon. `needs` returns why a part cannot be built here, if so. `flags` are its extra compiler and linker flags. */
export const parts: Record<string, { needs: () => string | undefined; flags: string[] }>
export function flagsOf(file: string): string[]
export function findCompiler(): { command: string; version: string; extra: string[] } | undefined
/** Returns the compiler flags that add the Node-API headers. */
export function includes(): Promise<string[]>
