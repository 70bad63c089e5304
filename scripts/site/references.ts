// The generated references exist only on the site. Those of the commands and of the TypeScript API replace a short page of docs/, and the
// lists of routes and JSON keys extend a page.
import { read } from '../../test/docs/markdown.ts'
import { publicApi } from '../../test/upgrade/public-api.ts'
import { apiReference } from '../api-reference.ts'
import { CLI_PAGE, cliReference } from '../cli-reference.ts'
import { recordKeys, responseKeys, routeTable } from '../key-reference.ts'
import { root } from '../steps.ts'

/** Returns the Markdown of each generated page by its path from the root of the repository. */
export async function generateReferences(): Promise<Map<string, string>> {
  const api = await publicApi(root)
  const extended = (page: string, section: string): [string, string] => [page, read(page) + section]
  return new Map([
    [CLI_PAGE, cliReference()],
    extended('docs/reference/json.md', recordKeys(api)),
    extended('docs/reference/http-api.md', routeTable(api) + responseKeys(api)),
    ...(await apiReference())
  ])
}
