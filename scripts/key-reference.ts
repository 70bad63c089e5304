// Generates the complete lists of routes and JSON keys from the code of the commands and the routes. The site appends them to the pages
// that explain them.
import { roleFor } from '../web/roles.ts'

/** The routes that have no prefix, those of `mesh serve`, and the one that only the control socket has. */
const OTHER_ROUTES = /^\/(healthz|readyz|metrics|v2|jobs\/\*\/paths)(\/|$)/

/** @param api - the lines of `publicApi` */
export function recordKeys(api: string[]): string {
  return section('All keys of the records', api, /^json ([\w-]+)\.(.+)$/, type => `Record \`${type}\``)
}

/** @param api - the lines of `publicApi`, whose routes lack the prefix `/v1` */
export function routeTable(api: string[]): string {
  const routes = api.map(line => /^route (\w+) (\S+)$/.exec(line)).filter(match => match !== null)
  const rows = routes
    .filter(([, , path]) => !OTHER_ROUTES.test(path))
    .sort((a, b) => a[2].localeCompare(b[2], 'en'))
    .map(([, method, path]) => `| \`${method} /v1${path}\` | \`${roleFor(method, `/v1${path}`)}\` |\n`)
  return `\n## All routes below \`/v1\`\n\n| Route | Role |\n| --- | --- |\n${rows.join('')}`
}

/** @param api - the lines of `publicApi`, whose routes lack the prefix `/v1` */
export function responseKeys(api: string[]): string {
  // The routes below /v2 are those of `mesh serve`, which follow a published protocol.
  return section('All keys of the responses', api, /^route (\w+ (?!\/v2)\S+) body\.(.+)$/, route => {
    const [method, path] = route.replace(' /', ' /v1/').split(' ')
    return `\`${method} ${path}\`\n\nIt needs the role \`${roleFor(method, path)}\`.`
  })
}

/** @param pattern - captures the name of a record or a route, and the dotted path of one of its keys */
function section(title: string, api: string[], pattern: RegExp, headingOf: (name: string) => string): string {
  const matches = api.map(line => pattern.exec(line)).filter(match => match !== null)
  if (matches.length === 0) throw new Error(`the public interface has no line that matches ${pattern}`)
  const parts = [...Map.groupBy(matches, match => match[1])].map(
    ([name, keys]) => `### ${headingOf(name)}\n\n${listOf(keys.map(match => match[2]))}\n`
  )
  return [`\n## ${title}\n`, 'These lists are generated from the types, down to four levels. They include optional keys.\n', ...parts].join(
    '\n'
  )
}

/** Returns one item for the keys at the top, and one for those of each nested object. */
function listOf(paths: string[]): string {
  const byParent = Map.groupBy(paths, path => path.split('.').slice(0, -1).join('.'))
  const namesOf = (keys: string[]) => keys.map(key => `\`${key.split('.').at(-1)}\``).join(', ')
  return Array.from(byParent, ([parent, keys]) => `- ${parent && `In \`${parent}\`: `}${namesOf(keys)}`).join('\n')
}
