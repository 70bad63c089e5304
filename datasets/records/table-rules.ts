// New data is always read with the current rules. A checkpoint has only digests of its preprocessing, so what the weights of an unfinished
// run mean follows only from reading its data as its release did. The option `table-rules` in a stored URI says how: 1, or none, stands
// for 0.2.0, 2 for 0.3.0, and 3 for the current rules. A trained model needs none of this, because its description has the preprocessing.
//
// Version 2 merges the spellings of a category, follows pandas' metadata, and keeps JSON strings of digits as text if one has a leading
// zero.
//
// Version 3 centres the targets of a forecast, sorts a series by its column of dates, gives integer inputs unscaled values, leaves out
// uncommitted files and other configurations, prefers the labels of metadata.csv, reads the clips of a table that has further columns, and
// fills merged cells.
import type { UriOptions } from '../options.ts'
import { parseUri, type UriParts, withOptions } from '../uri.ts'

const OPTION = 'table-rules'

/**
 * Implements `useNewTableRule` of the context that data is indexed in.
 *
 * @param implied - the options that are added to the dataset's URI
 * @param assumed - the version that applies if the URI names none, for data that a run has read before
 */
export function ruleChooser(options: UriOptions, implied: UriParts['options'], assumed?: 1 | 2): (version?: 2 | 3) => boolean {
  const given = options.has(OPTION) ? Number(options.choice(OPTION, ['1', '2', '3'])) : undefined
  return (version = 2) => {
    if (given !== undefined) return given >= version
    if (version > (assumed ?? version)) return false
    const recorded = implied.find(([name]) => name === OPTION)
    if (recorded === undefined) implied.push([OPTION, String(version)])
    else recorded[1] = String(Math.max(version, Number(recorded[1])))
    return true
  }
}

/** Returns the version of the rules that a URI names, if it names one. */
export function tableRulesOf(uri: string): number | undefined {
  const value = new Map(parseUri(uri).options).get(OPTION)
  return value === undefined ? undefined : Number(value)
}

/** Gives the data of a resumed run the rules that its checkpoint names, because they decide what the model's inputs and targets mean. */
export function withRulesOf(uri: string, earlier: string | undefined): string {
  const version = tableRulesOf(uri) === undefined && earlier !== undefined ? tableRulesOf(earlier) : undefined
  return version === undefined ? uri : withOptions(uri, [[OPTION, String(version)]])
}
