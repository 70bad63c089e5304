import { readFileSync } from 'node:fs'

const guide = readFileSync(new URL('../../../docs/research/plugins.md', import.meta.url), 'utf8')

/** The files of the guide, by name. */
export const guideFiles: Record<string, string> = Object.fromEntries(
  Array.from(guide.matchAll(/^```\w+ title="(.+)"\n([\s\S]*?)^```/gm), ([, name, code]) => [name, code])
)

/** Returns a module that behaves like the guide's `mine.ts` until its third step, and then runs `code` on line 5 of its `step`. */
export function failingStrategy(code: string): string {
  return `import mine from './mine.ts'
export default {
  ...mine,
  step(state: any, event: any, env: any) {
    if (event.type === 'gradients' && event.step === 3) { ${code} }
    return mine.step(state, event, env)
  }
}`
}
