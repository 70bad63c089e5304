export function codeHash(): string
export function codeToPack(): { source: string; path: string }[]
export function programFolder(): string | null
export function startOf(module: URL): URL
export const sourceFolders: string[]
