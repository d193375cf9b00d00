"""The role of each column, such as label, text, group or feature, inferred from the tables.

Start at :mod:`.choices`, which applies the rules of the other modules.
"""
