// The references of the commands and of the TypeScript API exist only on the site. In docs/, a short page stands in the place of each.
import { apiReference } from '../api-reference.ts'
import { CLI_PAGE, cliReference } from '../cli-reference.ts'

/** Returns the Markdown of each generated page by its path from the root of the repository. */
export async function generateReferences(): Promise<Map<string, string>> {
  return new Map([[CLI_PAGE, cliReference()], ...(await apiReference())])
}
