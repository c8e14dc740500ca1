"""The SQL functions that a query may call. Each only computes a value from its arguments or the time."""

from typing import Final

_GROUPS: Final = (
    "avg count group_concat max median min percentile percentile_cont percentile_disc string_agg sum total",
    "cume_dist dense_rank first_value lag last_value lead nth_value ntile percent_rank rank row_number",
    "coalesce if ifnull iif nullif typeof",
    "char concat concat_ws format glob hex instr length like lower ltrim octet_length printf quote replace rtrim",
    "substr substring trim unhex unicode upper",
    "abs ceil ceiling exp floor ln log log10 log2 mod pow power random round sign sqrt trunc",
    "current_date current_time current_timestamp date datetime julianday strftime time timediff unixepoch",
    "-> ->> json json_array json_array_length json_extract json_group_array json_group_object json_object json_type",
    "json_valid escape_name",
)
FUNCTIONS: Final = frozenset(name for group in _GROUPS for name in group.split())
