"""Write the schema files and the scripts that load an export into a database."""
