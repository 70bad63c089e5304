// Reads the options that turn the rows of a table into windows of a time series.
import { InvalidParametersError } from '../../common/index.ts'
import { quote } from '../formats/tables/common.ts'
import type { Field, IndexContext } from '../formats/types.ts'
import { findField, findFields } from '../records/choose-fields.ts'
import type { ModelDescription, Windows } from '../types.ts'
import { MAX_SEASON } from './season.ts'

const MAX_ROWS = 100_000

/**
 * Returns the windows that the options ask for, or those of a trained model with the names that its columns have in this data.
 *
 * @param source - names the data in messages
 */
export function windowsOf(fields: Field[], source: string, context: IndexContext, model?: ModelDescription): Windows | undefined {
  const { options, note } = context
  const trained = model?.preprocessing.windows
  if (trained === undefined && (model !== undefined || !options.has('window'))) {
    const stray = model === undefined ? ['horizon', 'time', 'series', 'season'].find(name => options.has(name)) : undefined
    if (stray === undefined) return undefined
    throw new InvalidParametersError(`'${stray}' applies to a time series; add --data-option window=N for the rows that the model sees`)
  }
  const [length = trained!.length, horizon = trained?.horizon] = ['window', 'horizon'].map(name => options.integer(name, 1, MAX_ROWS))
  if (trained !== undefined && (length !== trained.length || horizon !== trained.horizon)) {
    throw new InvalidParametersError("the model decides the size of its windows; remove the options 'window' and 'horizon'")
  }
  const column = (option: 'time' | 'series', without: string): string | undefined => {
    const given = options.text(option)
    if (given !== undefined) return scalarField(option, findFields(fields, given, source)).name
    const name = trained?.[option]
    const field = name === undefined ? undefined : findField(fields, name)
    if (name !== undefined && field === undefined) note(`${source} has no column ${quote(name)}, so ${without}`)
    return field && scalarField(option, [field]).name
  }
  const [time, series] = [column('time', 'its oldest row must come first'), column('series', 'it counts as one series')]
  const splitsAtGaps = (options.choice('gaps', ['ignore', 'split']) ?? (trained?.splitsAtGaps && 'split')) === 'split'
  const season = options.integer('season', 2, MAX_SEASON) ?? trained?.season
  if (season !== undefined && horizon === undefined)
    throw new InvalidParametersError("'season' applies to a forecast; add --data-option horizon=H")
  const axis = time === undefined ? undefined : trained?.axis
  return {
    length,
    ...(horizon && { horizon }),
    ...(time && { time }),
    ...(series && { series }),
    ...(splitsAtGaps && { splitsAtGaps }),
    ...(axis && { axis }),
    ...(season && { season })
  }
}

function scalarField(option: string, [field, second]: Field[]): Field {
  if (second === undefined && (field.type === 'number' || field.type === 'string')) return field
  throw new InvalidParametersError(`'${option}' must name one column of numbers or text`)
}
