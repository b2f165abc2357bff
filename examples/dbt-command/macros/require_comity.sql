{% macro require_comity() %}
  {% if execute and target.name == 'prod' and flags.WHICH in ['build', 'run', 'seed', 'snapshot']
        and env_var('COMITY_GOVERNED', '') != '1' %}
    {{ exceptions.raise_compiler_error('Build production only with `comity dbt` or a governed Dagster run.') }}
  {% endif %}
{% endmacro %}
