"""The names that may precede a parenthesis in a statement that only reads."""

from typing import Final

_KEYWORDS: Final = """
    against all and any array as at between by case cube distinct else escape except exists filter from group
    grouping having ilike in index intersect interval is join key lateral like limit match materialized not
    offset on or over partition regexp rollup row select sets some then to top union using values when where
    with xor zone
"""
_TYPES: Final = """
    binary bit char character datetime decimal double float nchar number numeric nvarchar nvarchar2 time
    timestamp timestamptz varbinary varchar varchar2 varying vector
"""
_AGGREGATES: Final = """
    any_value array_agg avg bit_and bit_or bit_xor bool_and bool_or corr count covar_pop covar_samp cume_dist
    dense_rank every first_value group_concat lag last_value lead listagg max min mode nth_value ntile
    percent_rank percentile_cont percentile_disc rank row_number stddev stddev_pop stddev_samp string_agg sum
    total var_pop var_samp variance
"""
_NUMBERS: Final = """
    abs acos asin atan atan2 bitand bitor bitxor cbrt ceil ceiling cos cot degrees div exp floor ln log log10
    log2 mod pi pow power radians rand random round sign sin sqrt tan trunc width_bucket
"""
_TEXTS: Final = """
    ascii btrim char_length character_length chr concat concat_ws decode encode field find_in_set format hex
    hashtext initcap instr lcase left len length levenshtein locate lower lpad ltrim md5 octet_length ord
    overlay position printf regexp_instr regexp_like regexp_match regexp_matches regexp_replace regexp_substr
    repeat replace reverse right rpad rtrim sha1 sha2 sha224 sha256 sha384 sha512 soundex split_part
    starts_with strpos substr substring substring_index translate trim ucase unaccent unhex unicode upper
"""
_TIMES: Final = """
    age clock_timestamp convert_tz curdate current_date current_time current_timestamp curtime date date_add
    date_bin date_format date_part date_sub date_trunc datediff day dayofmonth dayofweek dayofyear extract
    from_unixtime hour julianday last_day localtimestamp make_date make_interval makedate minute month now
    quarter second statement_timestamp str_to_date strftime sysdate time_format timediff timestampadd
    timestampdiff timezone to_char to_date to_number to_timestamp transaction_timestamp unix_timestamp
    unixepoch utc_timestamp week weekday year
"""
_DOCUMENTS: Final = """
    array_append array_cat array_length array_position array_remove array_to_json array_to_string cardinality
    generate_series json json_agg json_array json_array_elements json_array_length json_arrayagg
    json_build_array json_build_object json_contains json_contains_path json_each json_exists json_extract
    json_extract_path_text json_group_array json_group_object json_keys json_length json_object
    json_object_agg json_objectagg json_query json_quote json_table json_type json_unquote json_valid
    json_value jsonb_agg jsonb_array_elements jsonb_array_elements_text jsonb_array_length jsonb_build_array
    jsonb_build_object jsonb_each jsonb_each_text jsonb_exists jsonb_extract_path jsonb_extract_path_text
    jsonb_object_agg jsonb_object_keys jsonb_path_exists jsonb_path_query jsonb_typeof row_to_json
    string_to_array to_json to_jsonb unnest
"""
_SEARCH: Final = """
    phraseto_tsquery plainto_tsquery setweight similarity st_area st_asbinary st_asewkb st_asgeojson st_astext
    st_contains st_distance st_distancesphere st_dwithin st_geomfromewkb st_geomfromtext st_intersects
    st_makepoint st_setsrid st_transform st_within st_x st_y strict_word_similarity to_tsquery to_tsvector
    ts_headline ts_rank ts_rank_cd websearch_to_tsquery word_similarity
"""
_OTHERS: Final = """
    cast coalesce convert current_database current_schema current_setting database gen_random_uuid greatest if
    ifnull iif isnull least nullif nvl pg_sleep sleep typeof uuid version
"""
_OF_SESSIONS: Final = """
    get_lock pg_advisory_lock pg_advisory_lock_shared pg_advisory_unlock pg_advisory_unlock_shared
    pg_advisory_xact_lock pg_advisory_xact_lock_shared pg_try_advisory_lock pg_try_advisory_lock_shared
    pg_try_advisory_xact_lock pg_try_advisory_xact_lock_shared release_lock set_config
"""
_OF_DJANGO_FOR_SQLITE: Final = """
    django_date_extract django_date_trunc django_datetime_cast_date django_datetime_cast_time
    django_datetime_extract django_datetime_trunc django_format_dtdelta django_time_diff django_time_extract
    django_time_trunc django_timestamp_diff
"""

_ALL: Final = _KEYWORDS, _TYPES, _AGGREGATES, _NUMBERS, _TEXTS, _TIMES, _DOCUMENTS, _SEARCH, _OTHERS
READ_ONLY: Final = {name for names in (*_ALL, _OF_SESSIONS, _OF_DJANGO_FOR_SQLITE) for name in names.split()}


def declare_read_only_functions(*names: str) -> None:
    """Says that these SQL functions never write, so that a query which calls them counts as a read.

        declare_read_only_functions("net_price", "shop.stock_of")

    It holds for the whole process. Write a name as your queries do, with the schema if they have it.
    """
    for name in names:
        if not isinstance(name, str):
            raise TypeError(f"each name must be a str, not {type(name).__name__}")
    READ_ONLY.update(name.lower() for name in names)
