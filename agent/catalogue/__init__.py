"""The catalogue: the one record of which image is which, whose it is, and what the agent has done with it.

    tables          its rows; start reading here
    export          brings it up to date with an export, and finds everybody whom an exclusion or objection reaches
    objections      remembers objections, and ends them
    roles           who was trained on, and who was held out
    roster          the images that the agent works with; `samples` finds them again in an export
    database        the SQLite form

Nothing here opens the state folder. `agent.catalogue_file` does.
"""
